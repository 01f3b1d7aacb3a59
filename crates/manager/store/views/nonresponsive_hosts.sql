SELECT i.deployment_row_id, i.id
FROM node_instances i JOIN agent_liveness a ON a.tenant_name = i.tenant_name AND a.node_instance_id = i.id
WHERE a.state = 'nonresponsive' AND i.state = 'started' AND NOT i.system_properties ? 'service_state'
