-- Operations that do nothing stand under one key, which is all of their names (`blueprint/src/fold.rs`). Clients see each by itself.
CREATE FUNCTION unfold_operations(folded jsonb) RETURNS jsonb LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
BEGIN
    RETURN (SELECT coalesce(jsonb_object_agg(name, o.value), '{}') FROM jsonb_each(folded) o, unnest(string_to_array(o.key, E'\x1f')) name);
END $$;

CREATE FUNCTION unfold_relationships(folded jsonb) RETURNS jsonb LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
BEGIN
    RETURN (SELECT coalesce(jsonb_agg(r.value || (
            SELECT coalesce(jsonb_object_agg(side, unfold_operations(r.value -> side)), '{}')
            FROM unnest('{source_operations,target_operations}'::text[]) side WHERE r.value ? side) ORDER BY r.ordinality), '[]')
        FROM jsonb_array_elements(folded) WITH ORDINALITY r);
END $$;

-- Every node has such a position. The condition keeps the index from those who look for one node: of a new deployment PostgreSQL expects one
-- row, and would go through all of them for each instance.
DROP INDEX nodes_order;
CREATE INDEX nodes_order ON nodes (deployment_row_id, position) WHERE position >= 0;

CREATE OR REPLACE VIEW api_nodes AS
SELECT n.id, d.tenant_name, d.id AS deployment_id, b.id AS blueprint_id, n.type, n.host_id, n.position, d.created_at,
    d.visibility, u.username AS created_by, n.number_of_instances,
    jsonb_build_object(
        'id', n.id, 'tenant_name', d.tenant_name, 'visibility', d.visibility, 'resource_availability', d.visibility,
        'private_resource', d.visibility = 'private', 'created_by', u.username, 'deployment_id', d.id,
        'deployment_display_name', d.display_name, 'blueprint_id', b.id, 'type', n.type,
        'type_hierarchy', n.type_hierarchy, 'host_id', n.host_id, 'properties', n.properties,
        'operations', unfold_operations(n.operations), 'plugins', n.plugins, 'plugins_to_install', n.plugins_to_install,
        'relationships', unfold_relationships(n.relationships), 'number_of_instances', n.number_of_instances,
        'planned_number_of_instances', n.planned_number_of_instances,
        'deploy_number_of_instances', n.deploy_number_of_instances,
        'min_number_of_instances', n.min_number_of_instances, 'max_number_of_instances', n.max_number_of_instances,
        'actual_number_of_instances', (SELECT count(*) FROM node_instances i
            WHERE i.deployment_row_id = n.deployment_row_id AND i.node_id = n.id),
        'actual_planned_number_of_instances', n.planned_number_of_instances, 'drifted_instances', 0,
        'unavailable_instances', 0) AS object,
    n.deployment_row_id, n.ctid AS place
FROM nodes n
LEFT JOIN deployments d ON d.row_id = n.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
LEFT JOIN users u ON u.id = d.created_by
WHERE n.position >= 0;

-- Several times as fast as the default, where the server has it.
DO $$
BEGIN
    EXECUTE 'ALTER TABLE blueprints ALTER plan SET COMPRESSION lz4';
    EXECUTE 'ALTER TABLE nodes ALTER operations SET COMPRESSION lz4, ALTER relationships SET COMPRESSION lz4';
    EXECUTE 'ALTER TABLE deployments ALTER workflows SET COMPRESSION lz4';
EXCEPTION WHEN feature_not_supported THEN
    RAISE NOTICE 'this server has no lz4';
END $$;
