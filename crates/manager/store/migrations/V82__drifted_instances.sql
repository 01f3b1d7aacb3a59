CREATE INDEX CONCURRENTLY node_instances_with_drift ON node_instances (deployment_row_id)
    WHERE has_configuration_drift(system_properties);
