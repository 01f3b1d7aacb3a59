SELECT d.row_id AS deployment_row_id, g.key AS group_name, p.key AS policy, p.value ->> 'type' AS type,
    CASE WHEN pause.paused_by IS NOT NULL THEN 'paused' WHEN e.error IS NOT NULL THEN 'misconfigured'
        ELSE coalesce(most_urgent.record ->> 'state', 'watching') END AS state,
    coalesce('paused by ' || pause.paused_by, e.error, most_urgent.record ->> 'reason', '') AS reason
FROM deployments d
CROSS JOIN LATERAL jsonb_each(CASE jsonb_typeof(d.groups) WHEN 'object' THEN d.groups END) g
CROSS JOIN LATERAL jsonb_each(CASE jsonb_typeof(g.value -> 'policies') WHEN 'object' THEN g.value -> 'policies' END) p
LEFT JOIN policy_pauses pause ON (pause.deployment_row_id, pause.group_name, pause.policy) = (d.row_id, g.key, p.key)
LEFT JOIN health.policy_errors e ON (e.deployment_row_id, e.group_name, e.policy) = (d.row_id, g.key, p.key)
    AND e.config_hash = policy_config_hash(d)
LEFT JOIN LATERAL (SELECT r.record FROM health.heal_records r
    WHERE (r.deployment_row_id, r.group_name, r.policy) = (d.row_id, g.key, p.key) AND r.record ->> 'state' <> 'paused'
    ORDER BY array_position(
        '{held,backoff,healing,waiting,misconfigured,silent,metrics_missing,watching}', r.record ->> 'state'), r.host
    LIMIT 1) most_urgent ON true
WHERE d.groups @? '$.*.policies.*'
