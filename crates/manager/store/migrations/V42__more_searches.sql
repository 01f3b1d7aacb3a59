-- Nearly all executions have ended well: the others are looked for.
CREATE INDEX executions_status ON executions (status, created_at) WHERE status <> 'terminated';
CREATE INDEX executions_workflow ON executions (workflow_id, created_at);

-- The other searches of the API.
DO $$
BEGIN
    CREATE INDEX nodes_search ON nodes USING gin (id gin_trgm_ops);
    CREATE INDEX node_instances_search ON node_instances USING gin (id gin_trgm_ops);
    CREATE INDEX agents_search ON agents USING gin (name gin_trgm_ops);
    CREATE INDEX deployment_updates_search ON deployment_updates USING gin (id gin_trgm_ops);
    CREATE INDEX execution_schedules_search ON execution_schedules USING gin (id gin_trgm_ops);
    CREATE INDEX plugins_search ON plugins USING gin (package_name gin_trgm_ops);
    CREATE INDEX sites_search ON sites USING gin (name gin_trgm_ops);
    CREATE INDEX snapshots_search ON snapshots USING gin (id gin_trgm_ops);
    CREATE INDEX blueprints_filters_search ON blueprints_filters USING gin (id gin_trgm_ops);
    CREATE INDEX deployments_filters_search ON deployments_filters USING gin (id gin_trgm_ops);
    CREATE INDEX tenants_search ON tenants USING gin (name gin_trgm_ops);
    CREATE INDEX users_search ON users USING gin (username gin_trgm_ops);
    CREATE INDEX user_groups_search ON user_groups USING gin (name gin_trgm_ops);
EXCEPTION WHEN undefined_object THEN
    RAISE WARNING 'searches have no index, for this PostgreSQL offers no pg_trgm: %', SQLERRM;
END $$;
