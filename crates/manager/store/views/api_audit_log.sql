SELECT a.id, a.created_at, a.creator_name, a.execution_id::text AS execution_id, a.operation, a.ref_table,
    jsonb_build_object({fields}) AS object
FROM audit_log a
