# A host whose plugin sees to its agent, with more guests than that has workers.
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
inputs:
  ip: {}
node_templates:
  host:
    type: cloudify.nodes.Compute
    properties:
      ip: {get_input: ip}
      agent_config: {install_method: plugin, user: root, max_workers: 2, process_management: {name: detach}}
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: link.py, executor: central_deployment_agent}
  guest:
    type: cloudify.nodes.Root
    capabilities: {scalable: {properties: {default_instances: 6}}}
    interfaces:
      cloudify.interfaces.lifecycle: {start: crowd.sh}
    relationships: [{type: cloudify.relationships.contained_in, target: host}]
