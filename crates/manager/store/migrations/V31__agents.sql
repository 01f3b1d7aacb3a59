-- The agents of hosts.
CREATE TABLE agents (
    tenant_name         text NOT NULL REFERENCES tenants (name),
    name                text NOT NULL,
    node_instance_id    text NOT NULL,
    queue               text NOT NULL UNIQUE,   -- its account and exchange on brokers; another one with each installation
    password_hash       text NOT NULL,          -- as brokers keep them
    settings            bytea NOT NULL,         -- sealed: what it is told at its set-up, its password among that
    state               text NOT NULL,
    install_method      text NOT NULL,
    heartbeat           integer NOT NULL,       -- seconds
    ip                  text,
    host_key            text,                   -- the fingerprint that its SSH server has shown
    system              text,
    version             text,
    life                text,                   -- another one with each start; Python agents tell none
    last_seen           timestamptz,
    created_at          timestamptz NOT NULL DEFAULT now(),
    updated_at          timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (tenant_name, name),
    UNIQUE (tenant_name, node_instance_id),
    FOREIGN KEY (tenant_name, node_instance_id) REFERENCES node_instances (tenant_name, id) ON DELETE CASCADE
);

CREATE FUNCTION announce_agents() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    NOTIFY conclave_agents;
    RETURN NULL;
END $$;
CREATE TRIGGER other_accounts AFTER INSERT OR DELETE OR UPDATE OF queue ON agents FOR EACH ROW EXECUTE FUNCTION announce_agents();
CREATE TRIGGER ended_account AFTER UPDATE ON agents FOR EACH ROW
    WHEN ((OLD.state = 'deleted') <> (NEW.state = 'deleted')) EXECUTE FUNCTION announce_agents();

CREATE VIEW api_agents AS
SELECT a.name, a.name AS id, a.tenant_name, a.created_at, d.visibility, u.username AS created_by, s.state, a.install_method, a.ip,
    a.system, a.version, a.last_seen, a.node_instance_id, i.node_id, d.id AS deployment_id,
    jsonb_build_object(
        'id', a.name, 'name', a.name, 'tenant_name', a.tenant_name, 'visibility', d.visibility, 'created_by', u.username,
        'created_at', api_time(a.created_at), 'updated_at', api_time(a.updated_at), 'last_seen', api_time(a.last_seen),
        'state', s.state, 'install_method', a.install_method, 'ip', a.ip, 'host_key', a.host_key, 'system', a.system,
        'version', a.version, 'node_instance_id', i.id, 'host_id', i.id, 'node_id', i.node_id, 'node', i.node_id,
        'deployment_id', d.id, 'deployment', d.id, 'rabbitmq_exchange', a.queue) AS object
FROM agents a
JOIN node_instances i ON i.tenant_name = a.tenant_name AND i.id = a.node_instance_id
JOIN deployments d ON d.row_id = i.deployment_row_id
JOIN users u ON u.id = d.created_by,
LATERAL (SELECT CASE WHEN a.state = 'started' AND a.life IS NOT NULL AND a.last_seen < now() - a.heartbeat * interval '3 s'
    THEN 'nonresponsive' ELSE a.state END AS state) s;

-- Attempts at operations that others run than the execution's owner. They go soon after their execution's end.
CREATE TABLE remote_tasks (
    id              uuid PRIMARY KEY,       -- the operation's
    execution_id    uuid NOT NULL,
    worker          text NOT NULL,          -- an agent's queue, or a manager's name
    task            jsonb NOT NULL,
    is_resumed      boolean NOT NULL,
    token_hash      text NOT NULL UNIQUE,   -- another one with each offer: a stale message takes nothing
    taken_by        text,                   -- the worker's life
    is_cancelled    boolean NOT NULL DEFAULT false,
    reply           text
);
CREATE INDEX remote_tasks_open ON remote_tasks (worker) WHERE reply IS NULL;

CREATE FUNCTION announce_remote_task() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    PERFORM pg_notify('conclave_remote_tasks', NEW.id::text);
    RETURN NULL;
END $$;
CREATE TRIGGER news AFTER INSERT OR UPDATE OF worker, is_cancelled, reply ON remote_tasks
    FOR EACH ROW EXECUTE FUNCTION announce_remote_task();
