CREATE OR REPLACE VIEW api_nodes AS
SELECT n.id, d.tenant_name, d.id AS deployment_id, b.id AS blueprint_id, n.type, n.host_id, n.position, d.created_at,
    d.visibility, u.username AS created_by, n.number_of_instances,
    (SELECT to_json(o) FROM (SELECT
        n.id, d.tenant_name, d.visibility, d.visibility AS resource_availability, d.visibility = 'private' AS private_resource,
        u.username AS created_by, d.id AS deployment_id, d.display_name AS deployment_display_name, b.id AS blueprint_id, n.type,
        n.type_hierarchy, n.host_id, n.properties, show_operations(n.operations) AS operations, n.plugins, n.plugins_to_install,
        show_relationships(n.relationships) AS relationships, n.number_of_instances, n.planned_number_of_instances,
        n.deploy_number_of_instances, n.min_number_of_instances, n.max_number_of_instances,
        (SELECT count(*) FROM node_instances i WHERE i.deployment_row_id = n.deployment_row_id AND i.node_id = n.id) AS actual_number_of_instances,
        n.planned_number_of_instances AS actual_planned_number_of_instances,
        (SELECT count(*) FROM node_instances i WHERE (i.deployment_row_id, i.node_id) = (n.deployment_row_id, n.id) AND has_drifted(i.system_properties)) AS drifted_instances,
        (SELECT count(*) FROM node_instances i WHERE (i.deployment_row_id, i.node_id) = (n.deployment_row_id, n.id) AND is_unavailable(i.system_properties)) AS unavailable_instances) o) AS object,
    n.deployment_row_id, n.ctid AS place
FROM nodes n
LEFT JOIN deployments d ON d.row_id = n.deployment_row_id
LEFT JOIN blueprints b ON b.row_id = d.blueprint_row_id
LEFT JOIN users u ON u.id = d.created_by
WHERE n.position >= 0;
