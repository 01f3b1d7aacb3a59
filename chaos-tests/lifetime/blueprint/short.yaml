tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml]

node_templates:
  probe:
    type: cloudify.nodes.Root
    interfaces:
      checks:
        probe: {implementation: "#!/bin/sh\ndate > last-run", executor: central_deployment_agent, max_retries: 0}
