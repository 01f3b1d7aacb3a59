-- The started agents that have missed a contact, which include all nonresponsive ones.
SELECT c.queue, c.deployment_row_id, a.state, a.has_broker, a.timeout,
    EXISTS (SELECT FROM nonresponsive_hosts h
        WHERE h.id = a.node_instance_id AND h.deployment_row_id = c.deployment_row_id OFFSET 0) AS is_silent_host
FROM health.agent_contacts c, LATERAL (SELECT * FROM agent_liveness WHERE queue = c.queue OFFSET 0) a
-- The subqueries hide the bounds from the planner, to which old statistics would show every agent as overdue.
WHERE c.due_at BETWEEN (SELECT timestamptz '-infinity') AND (SELECT now())
