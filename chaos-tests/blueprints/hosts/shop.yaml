# A database, an application and a load balancer, each on a host that gets its agent in another way.
tosca_definitions_version: cloudify_dsl_1_5
imports: [cloud.yaml, 'plugin:conclave-test-plugin']
dsl_definitions:
  step: &step {implementation: shop.sh, retry_interval: 1, inputs: {pool: {get_input: pool}}}
node_templates:
  database_host:
    type: Rented
    properties:
      agent_config:
        install_method: remote
        user: root
        key: {get_secret: key}
        heartbeat: 2
        env: {FRUIT: "it's $plums"}
        extra: {python: /var/cache/conclave/operations-7.0.5/bin/python}
  balancer_host:
    type: Rented
    properties:
      agent_config: {install_method: init_script, user: deploy, heartbeat: 2, max_workers: 1, process_management: {name: detach}}
  application_host:
    type: Rented
    properties:
      agent_config: {install_method: remote, user: deploy, password: {get_secret: password}, heartbeat: 2}
    interfaces:
      cloudify.interfaces.monitoring_agent:
        install: {implementation: diamond.diamond_agent.tasks.install, inputs: {diamond_config: {interval: 1}}}
        start: diamond.diamond_agent.tasks.start
        stop: diamond.diamond_agent.tasks.stop
      cloudify.interfaces.monitoring:
        start:
          implementation: diamond.diamond_agent.tasks.add_collectors
          inputs:
            collectors_config:
              ExampleCollector: {}
              CPUCollector: {}
              MemoryCollector: {}
              LoadAverageCollector: {}
              DiskSpaceCollector: {}
              NetworkCollector: {}
              ProcessResourcesCollector: {config: {process: {customers: {cmdline: ['^sleep 4242']}}}}
  database:
    type: cloudify.nodes.Database
    interfaces:
      cloudify.interfaces.lifecycle:
        create: {implementation: test.conclave_test_plugin.operations.create, executor: host_agent, inputs: {greeting: hello}}
        start: *step
        stop: *step
      chores: {wait: *step}
    relationships: [{type: cloudify.relationships.contained_in, target: database_host}]
  balancer:
    type: cloudify.nodes.LoadBalancer
    interfaces:
      cloudify.interfaces.lifecycle: {stop: *step}
    relationships: [{type: cloudify.relationships.contained_in, target: balancer_host}]
  application:
    type: cloudify.nodes.ApplicationServer
    interfaces:
      cloudify.interfaces.lifecycle: {start: *step, stop: *step}
    relationships:
      - {type: cloudify.relationships.contained_in, target: application_host}
      - type: cloudify.relationships.connected_to
        target: database
        source_interfaces:
          cloudify.interfaces.relationship_lifecycle: {preconfigure: *step}
      - type: cloudify.relationships.connected_to
        target: balancer
        target_interfaces:
          cloudify.interfaces.relationship_lifecycle: {establish: *step, unlink: *step}
policy_types:
  impatient:
    source: conclave:host_failure
    properties: {service: {}, timeout: {default: 15}, interval_between_workflows: {default: 5}}
groups:
  applications:
    members: [application_host]
    policies:
      silent:
        type: impatient
        properties: {service: [example]}
        triggers:
          heal:
            type: cloudify.policies.triggers.execute_workflow
            parameters:
              workflow: heal
              workflow_parameters: {node_instance_id: {get_property: [SELF, node_id]}, diagnose_value: {get_property: [SELF, diagnose]}}
      crowded:
        type: cloudify.policies.types.threshold
        properties: {service: '.*customers.workers_count', threshold: 3, stability_time: 1}
        triggers:
          grow:
            type: cloudify.policies.triggers.execute_workflow
            parameters: {workflow: scale, workflow_parameters: {scalable_entity_name: application_host, delta: 1}}
