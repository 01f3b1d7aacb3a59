-- The webhooks of tenants (docs/webhooks.md).
CREATE TABLE webhooks (
    row_id      bigint PRIMARY KEY GENERATED ALWAYS AS IDENTITY,
    tenant_name text NOT NULL REFERENCES tenants (name),
    name        text NOT NULL,
    host        text NOT NULL,
    receiver    bytea NOT NULL,     -- The URL, the secret and the authorization, as encrypted JSON.
    format      text NOT NULL,
    events      text[] NOT NULL,
    workflows   text[] NOT NULL,
    labels      text[] NOT NULL,
    console_url text,
    created_by  integer NOT NULL REFERENCES users (id),
    created_at  timestamptz NOT NULL DEFAULT now(),
    UNIQUE (tenant_name, name)
);

-- The queue and the log of each webhook. Snapshots omit this schema.
CREATE TABLE health.webhook_deliveries (
    position        bigint PRIMARY KEY GENERATED ALWAYS AS IDENTITY,
    id              uuid NOT NULL DEFAULT gen_random_uuid(),
    webhook_row_id  bigint NOT NULL REFERENCES webhooks (row_id) ON DELETE CASCADE,
    event           jsonb NOT NULL,
    created_at      timestamptz NOT NULL DEFAULT now(),
    state           text NOT NULL DEFAULT 'pending',
    attempts        integer NOT NULL DEFAULT 0,
    last_attempt_at timestamptz,
    next_attempt_at timestamptz NOT NULL DEFAULT now(),
    last_error      text
);
CREATE INDEX webhook_deliveries_log ON health.webhook_deliveries (webhook_row_id, position);
CREATE INDEX webhook_deliveries_pending ON health.webhook_deliveries (webhook_row_id, position) WHERE state = 'pending';

CREATE FUNCTION api_webhook_delivery(d health.webhook_deliveries) RETURNS jsonb LANGUAGE sql STABLE AS $$
    SELECT jsonb_build_object('id', d.id, 'event', d.event || '{"error": null}', 'state', d.state,
        'attempts', d.attempts, 'last_attempt_at', api_time(d.last_attempt_at), 'last_error', d.last_error) $$;

-- Returns the newest deliveries of a webhook, and the oldest pending one, which has the error that delays the others.
CREATE FUNCTION webhook_log(webhook bigint, size bigint) RETURNS SETOF bigint LANGUAGE sql STABLE AS $$
    (SELECT position FROM health.webhook_deliveries WHERE webhook_row_id = webhook ORDER BY position DESC LIMIT size)
    UNION SELECT min(position) FROM health.webhook_deliveries WHERE webhook_row_id = webhook AND state = 'pending' $$;

-- Queues an event for each webhook that subscribes to it. The lock skips a webhook that is being deleted, whose foreign
-- key would otherwise fail the caller's transaction.
CREATE FUNCTION queue_webhook_event(tenant text, deployment text, fields jsonb) RETURNS void LANGUAGE sql AS $$
    INSERT INTO health.webhook_deliveries (webhook_row_id, event)
    SELECT w.row_id, jsonb_build_object('timestamp', api_time(now()), 'tenant_name', tenant,
        'deployment_id', deployment, 'execution_id', NULL, 'workflow_id', NULL,
        'health', NULL, 'previous_health', NULL, 'error', NULL) || fields
    FROM webhooks w JOIN deployments d ON d.tenant_name = w.tenant_name AND d.id = deployment
    WHERE w.tenant_name = tenant AND fields ->> 'type' = ANY (w.events)
        AND (w.workflows = '{}' OR coalesce(fields ->> 'workflow_id' = ANY (w.workflows), true))
        AND NOT EXISTS (SELECT FROM unnest(w.labels) wanted WHERE NOT EXISTS (
            SELECT FROM jsonb_array_elements(d.labels) label
            WHERE lower(label ->> 'key') = lower(split_part(wanted, '=', 1))
                AND (strpos(wanted, '=') = 0 OR label ->> 'value' = substr(wanted, strpos(wanted, '=') + 1))))
    FOR KEY SHARE OF w $$;

-- A delivery commits together with the end of its execution. Restoring a snapshot ends executions that never ran here.
CREATE FUNCTION queue_execution_result() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF EXISTS (SELECT FROM webhooks WHERE tenant_name = NEW.tenant_name) AND NOT EXISTS (SELECT FROM restoration) THEN
        PERFORM queue_webhook_event(NEW.tenant_name, d.id, jsonb_build_object(
            'type', 'execution.' || CASE NEW.status WHEN 'terminated' THEN 'succeeded' ELSE NEW.status END,
            'execution_id', NEW.id, 'workflow_id', NEW.workflow_id, 'error', nullif(left(NEW.error, 20000), '')))
        FROM deployments d WHERE d.row_id = NEW.deployment_row_id;
    END IF;
    RETURN NULL;
END $$;

CREATE TRIGGER webhooks AFTER UPDATE OF status ON executions FOR EACH ROW
WHEN (NEW.status IN ('terminated', 'failed', 'cancelled') AND NEW.status <> OLD.status
    AND NEW.deployment_row_id IS NOT NULL AND NOT NEW.is_dry_run)
EXECUTE FUNCTION queue_execution_result();

CREATE TRIGGER rejection_webhooks AFTER INSERT ON executions FOR EACH ROW
WHEN (NEW.status = 'failed' AND NEW.deployment_row_id IS NOT NULL AND NOT NEW.is_dry_run)
EXECUTE FUNCTION queue_execution_result();
