SELECT s.id, s.tenant_name, s.created_at, s.visibility, s.created_by, s.status, s.error,
    jsonb_build_object({fields}) AS object
FROM snapshots s
