# Hosts from a folder of machines.
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
inputs:
  pool: {}
plugins:
  diamond: {executor: host_agent, package_name: cloudify-diamond-plugin, install: false}
node_types:
  Rented:
    derived_from: cloudify.nodes.Compute
    interfaces:
      cloudify.interfaces.lifecycle:
        create: &rent {implementation: rent.py, executor: central_deployment_agent, inputs: {pool: {default: {get_input: pool}}}}
        delete: *rent
