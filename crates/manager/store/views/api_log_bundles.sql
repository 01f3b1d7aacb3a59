CREATE OR REPLACE VIEW api_log_bundles AS
SELECT b.*, to_jsonb(b) || jsonb_build_object('created_at', api_time(b.created_at), 'visibility', 'global',
    'resource_availability', 'global', 'private_resource', false) AS object
FROM log_bundles b;
