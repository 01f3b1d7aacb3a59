SELECT b.*, to_jsonb(b) || jsonb_build_object({fields}) AS object
FROM log_bundles b
