# Hosts that are there already, and a script on each.
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
inputs:
  ip: {}
  agent: {}
  count: {default: 1}
node_templates:
  host:
    type: cloudify.nodes.Compute
    capabilities: {scalable: {properties: {default_instances: {get_input: count}}}}
    properties: {ip: {get_input: ip}, agent_config: {get_input: agent}}
  guest:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle: {start: {implementation: one.sh, retry_interval: 1}}
    relationships: [{type: cloudify.relationships.contained_in, target: host}]
