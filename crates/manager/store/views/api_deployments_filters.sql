SELECT f.id, f.tenant_name, f.created_at, f.updated_at, f.visibility, f.created_by,
    jsonb_build_object({fields}) AS object
FROM (
    SELECT d.id, d.tenant_name, d.created_at, d.updated_at, d.visibility, u.username AS created_by, d.rules, false AS is_system
    FROM deployments_filters d JOIN users u ON u.id = d.created_by
    UNION ALL
    SELECT s.id, 'default_tenant', i.created_at, i.created_at, 'global', u.username, s.rules::jsonb, true
    FROM installation i JOIN users u ON u.id = 0 CROSS JOIN (VALUES
        ('csys-environment-filter', '[{"key": "csys-obj-type", "values": ["environment"], "operator": "any_of", "type": "label"},
            {"key": "csys-obj-parent", "values": [], "operator": "is_null", "type": "label"}]'),
        ('csys-service-filter', '[{"key": "csys-obj-type", "values": ["environment"], "operator": "is_not", "type": "label"}]'),
        ('csys-k8s-filter', '[{"key": "obj-type", "values": ["k8s"], "operator": "any_of", "type": "label"}]')) s (id, rules)) f
