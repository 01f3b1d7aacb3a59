-- A webhook reports on behalf of its owner. It gets the events of a private deployment only if its owner has created that
-- deployment, and no events once its owner has lost access to the tenant. The log records the latter as failures, so
-- that the tenant's managers can see why the receiver gets nothing.
CREATE OR REPLACE FUNCTION queue_webhook_event(tenant text, deployment text, fields jsonb) RETURNS void LANGUAGE sql AS $$
    INSERT INTO health.webhook_deliveries (webhook_row_id, event, state, last_error)
    SELECT w.row_id,
        jsonb_build_object('timestamp', api_time(now()), 'tenant_name', tenant,
            'deployment_id', deployment, 'execution_id', NULL, 'workflow_id', NULL,
            'health', NULL, 'previous_health', NULL, 'error', NULL) || fields,
        CASE WHEN access.is_granted THEN 'pending' ELSE 'failed' END,
        CASE WHEN NOT access.is_granted THEN 'not sent, because the webhook''s owner ' || u.username
            || ' is deactivated or has no role in the tenant; save the webhook again to take it over' END
    FROM webhooks w
    JOIN deployments d ON d.tenant_name = w.tenant_name AND d.id = deployment
    JOIN users u ON u.id = w.created_by
    CROSS JOIN LATERAL (SELECT (SELECT a.active FROM users a WHERE a.id = coalesce(u.limit_owner_id, u.id)) AND (
        EXISTS (SELECT FROM tenant_roles r WHERE r.user_id = u.id AND r.tenant_name = tenant)
        OR tenant = ANY (tenants_managed_by(u.username))) AS is_granted) access
    WHERE w.tenant_name = tenant AND fields ->> 'type' = ANY (w.events)
        AND (d.visibility <> 'private' OR d.created_by = w.created_by)
        AND (w.workflows = '{}' OR coalesce(fields ->> 'workflow_id' = ANY (w.workflows), true))
        AND NOT EXISTS (SELECT FROM unnest(w.labels) wanted WHERE NOT EXISTS (
            SELECT FROM jsonb_array_elements(d.labels) label
            WHERE lower(label ->> 'key') = lower(split_part(wanted, '=', 1))
                AND (strpos(wanted, '=') = 0 OR label ->> 'value' = substr(wanted, strpos(wanted, '=') + 1))))
    FOR KEY SHARE OF w $$;
