-- Every list has an index for its own order, for the order that `cfy` asks for, and for the name of an object.
CREATE INDEX node_instances_node ON node_instances (node_id, deployment_row_id);
CREATE INDEX agents_order ON agents (created_at);
CREATE INDEX agents_name ON agents (name);
CREATE INDEX agents_instance ON agents (node_instance_id);
CREATE INDEX log_bundles_order ON log_bundles (created_at);
CREATE INDEX execution_groups_order ON execution_groups (created_at);
CREATE INDEX execution_schedules_order ON execution_schedules (created_at);
CREATE INDEX execution_schedules_id ON execution_schedules (id);
CREATE INDEX deployment_modifications_order ON deployment_modifications (created_at);
CREATE INDEX deployment_modifications_deployment ON deployment_modifications (deployment_row_id);
CREATE INDEX deployment_updates_order ON deployment_updates (created_at);
CREATE INDEX inter_deployment_dependencies_order ON inter_deployment_dependencies (created_at);
CREATE INDEX deployment_groups_order ON deployment_groups (created_at);
CREATE INDEX deployment_groups_id ON deployment_groups (id);
CREATE INDEX plugins_order ON plugins (uploaded_at);
CREATE INDEX plugins_updates_order ON plugins_updates (created_at);
CREATE INDEX plugins_updates_blueprint ON plugins_updates (blueprint_row_id);
CREATE INDEX tenants_order ON tenants (created_at);
CREATE INDEX users_order ON users (created_at);
CREATE INDEX users_name ON users (username);
CREATE INDEX user_groups_order ON user_groups (created_at);
CREATE INDEX tokens_order ON tokens (created_at);
CREATE INDEX tokens_user ON tokens (user_id);
CREATE INDEX secrets_order ON secrets (created_at);
CREATE INDEX secrets_key ON secrets (key);
CREATE INDEX secrets_providers_order ON secrets_providers (created_at);
CREATE INDEX secrets_providers_name ON secrets_providers (name);
CREATE INDEX sites_order ON sites (created_at);
CREATE INDEX sites_name ON sites (name);
CREATE INDEX snapshots_order ON snapshots (created_at);
CREATE INDEX audit_log_creator ON audit_log (creator_name, created_at);
CREATE INDEX audit_log_execution ON audit_log ((execution_id::text));
CREATE INDEX blueprints_filters_order ON blueprints_filters (created_at);
CREATE INDEX blueprints_filters_id ON blueprints_filters (id);

-- Not plain SQL: as a part of each list it is planned each time, and beside its cost all ways to the page look alike.
CREATE FUNCTION tenants_managed_by(name text) RETURNS text[] LANGUAGE plpgsql STABLE PARALLEL SAFE AS $$
BEGIN
    RETURN ARRAY(SELECT m.tenant_name FROM managed_tenants m WHERE m.username = tenants_managed_by.name);
END $$;

-- Lists compare ids as texts.
CREATE INDEX execution_groups_id ON execution_groups ((id::text));
CREATE INDEX deployment_modifications_id ON deployment_modifications ((id::text));
CREATE INDEX plugins_id ON plugins ((id::text));
CREATE INDEX plugins_updates_id ON plugins_updates ((id::text));

-- Parts of names, of what people make one at a time and search for.
DO $$
BEGIN
    CREATE EXTENSION IF NOT EXISTS pg_trgm;
    CREATE INDEX blueprints_search ON blueprints USING gin (id gin_trgm_ops);
    CREATE INDEX deployments_search ON deployments USING gin (id gin_trgm_ops, display_name gin_trgm_ops);
    CREATE INDEX secrets_search ON secrets USING gin (key gin_trgm_ops);
EXCEPTION WHEN feature_not_supported OR undefined_file OR insufficient_privilege OR undefined_object THEN
    RAISE WARNING 'searches have no index, for this PostgreSQL offers no pg_trgm: %', SQLERRM;
END $$;
