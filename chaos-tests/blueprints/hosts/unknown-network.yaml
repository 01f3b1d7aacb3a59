# A host that must not be created, because no manager has its network.
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
node_templates:
  host:
    type: cloudify.nodes.Compute
    properties: {agent_config: {install_method: provided, network: other}}
    interfaces:
      cloudify.interfaces.lifecycle: {create: {implementation: one.sh, executor: central_deployment_agent}}
