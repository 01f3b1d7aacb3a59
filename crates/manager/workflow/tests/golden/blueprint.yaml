# What the original and this engine run, for their traces to be compared.
tosca_definitions_version: cloudify_dsl_1_5
imports: [types.yaml]
plugins:
  golden: {executor: central_deployment_agent, install: false}
dsl_definitions:
  run: &run {implementation: golden.golden_operations.run}
relationships:
  watered_by:
    derived_from: cloudify.relationships.connected_to
    source_interfaces:
      cloudify.interfaces.relationship_lifecycle: {preconfigure: *run, establish: *run, unlink: *run, check_drift: *run}
    target_interfaces:
      cloudify.interfaces.relationship_lifecycle: {establish: *run, unlink: *run}
node_templates:
  vm:
    type: cloudify.nodes.Compute
    properties: {ip: 127.0.0.1, agent_config: {install_method: none}}
    interfaces:
      cloudify.interfaces.lifecycle: {create: *run, start: *run, stop: *run, delete: *run}
  shed: &shed
    type: cloudify.nodes.Compute
    properties: {agent_config: {install_method: remote}}
    interfaces:
      cloudify.interfaces.cloudify_agent:
        create: &central {implementation: golden.golden_operations.run, executor: central_deployment_agent}
        start: *central
        stop: *central
        stop_amqp: *central
        delete: *central
        validate_amqp: *central
        create_amqp: *central
      cloudify.interfaces.monitoring_agent: {install: *run, start: *run, stop: *run, uninstall: *run}
      cloudify.interfaces.monitoring: {start: *run, stop: *run}
  barn:
    <<: *shed
    properties: {agent_config: {install_method: init_script}}
  well:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.lifecycle: {configure: *run, poststart: *run, prestop: *run}
      cloudify.interfaces.validation: {check_status: *run}
  bed:
    type: cloudify.nodes.Root
    interfaces:
      cloudify.interfaces.validation: {create: *run, delete: *run, check_status: *run}
      cloudify.interfaces.lifecycle:
        {precreate: *run, create: *run, configure: *run, start: *run, poststart: *run, prestop: *run, stop: *run, delete: *run,
         postdelete: *run, check_drift: *run, heal: *run, pull: *run}
    relationships:
      - {type: cloudify.relationships.contained_in, target: vm}
      - {type: watered_by, target: well}
  fence:
    type: cloudify.nodes.Root
    relationships: [{type: cloudify.relationships.depends_on, target: bed}]
