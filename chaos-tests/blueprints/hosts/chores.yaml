# A host that sends a metric every second, and runs any script as an operation.
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]
plugins:
  diamond: {executor: host_agent, package_name: cloudify-diamond-plugin, install: false}
inputs:
  ip: {}
node_templates:
  host:
    type: cloudify.nodes.Compute
    properties:
      ip: {get_input: ip}
      agent_config: {install_method: remote, user: root, key: {get_secret: key}, heartbeat: 2}
    interfaces:
      chores:
        retried: {implementation: chores.sh, executor: host_agent, retry_interval: 1}
        once: {implementation: chores.sh, executor: host_agent, max_retries: 0}
      cloudify.interfaces.monitoring_agent:
        install: {implementation: diamond.diamond_agent.tasks.install, inputs: {diamond_config: {interval: 1}}}
        start: diamond.diamond_agent.tasks.start
        stop: {implementation: diamond.diamond_agent.tasks.stop, max_retries: 0}
      cloudify.interfaces.monitoring:
        start:
          implementation: diamond.diamond_agent.tasks.add_collectors
          inputs: {collectors_config: {ExampleCollector: {}}}
