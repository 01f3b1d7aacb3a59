-- The only definition of a live agent: it reaches both the API and a broker.
SELECT a.tenant_name, a.name, a.node_instance_id, a.queue,
    CASE WHEN a.state = 'started' AND NOT (c.has_api AND c.has_broker) THEN 'nonresponsive' ELSE a.state END AS state,
    a.last_seen IS NOT NULL AND c.has_api AND c.has_broker AS is_alive, c.has_api, c.has_broker,
    c.last_contact, coalesce(c.last_contact > now() - t.timeout, false) AS has_contact,
    CASE WHEN a.refused_at > now() - t.timeout THEN a.duplicate_host END AS duplicate_host, t.timeout,
    -- These columns let `api_agents` read the table only once.
    a.created_at, a.updated_at, a.install_method, a.ip, a.host_key, a.system, a.version, a.last_seen, a.life, a.session
FROM agents a,
LATERAL (SELECT greatest(2 * a.heartbeat, 10) * interval '1 s' AS timeout) t,
LATERAL (SELECT
    -- Python agents send no heartbeats.
    a.life IS NULL OR coalesce(a.last_seen > now() - t.timeout, false) AS has_api,
    -- A failed check expires, because managers of version 0.4 do not repeat it.
    NOT coalesce(a.broker_seen_at < least(a.broker_checked_at, now() - t.timeout)
        AND a.broker_checked_at > now() - t.timeout - interval '1 min', false) AS has_broker,
    greatest(a.last_seen, a.broker_seen_at, CASE WHEN a.duplicate_host IS NULL THEN a.refused_at END) AS last_contact) c
