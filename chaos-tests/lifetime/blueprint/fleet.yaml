tosca_definitions_version: cloudify_dsl_1_5
imports: [types.yaml]

plugins:
  diamond: {executor: host_agent, package_name: cloudify-diamond-plugin, install: false}

node_templates:
  host:
    type: Host
    capabilities: {scalable: {properties: {default_instances: 2}}}
    properties:
      agent_config:
        install_method: remote
        user: root
        key: {get_secret: ssh-key}
        heartbeat: 10
        process_management: {name: detach}
    interfaces:
      checks:
        verify: {implementation: "#!/bin/sh\ntrue", executor: host_agent}
      cloudify.interfaces.monitoring_agent:
        install: {implementation: diamond.diamond_agent.tasks.install, inputs: {diamond_config: {interval: 3}}}
        start: diamond.diamond_agent.tasks.start
      cloudify.interfaces.monitoring:
        start:
          implementation: diamond.diamond_agent.tasks.add_collectors
          inputs: {collectors_config: {ExampleCollector: {}}}

# The predefined type has no `timeout` in version 0.4.
policy_types:
  host_failure:
    source: conclave:host_failure
    properties: {service: {}, timeout: {}, interval_between_workflows: {}}

groups:
  hosts:
    members: [host]
    policies:
      silent:
        type: host_failure
        properties: {service: [example], timeout: 25, interval_between_workflows: 20}
        triggers:
          heal:
            type: cloudify.policies.triggers.execute_workflow
            parameters: {workflow: heal, workflow_parameters: {node_instance_id: {get_property: [SELF, node_id]}}}
