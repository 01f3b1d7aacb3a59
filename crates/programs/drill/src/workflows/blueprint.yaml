tosca_definitions_version: cloudify_dsl_1_5
description: The workload of `conclave drill --workflows`. The drill deletes it when it ends.
imports: [cloudify/types/types.yaml]

node_templates:
  probe:
    type: cloudify.nodes.Root
    interfaces:
      drill:
        # An operation whose worker is lost runs again, and the report counts it as repeated.
        probe: {implementation: probe.sh, executor: central_deployment_agent, max_retries: 1, retry_interval: 1}
