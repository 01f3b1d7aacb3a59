# A host that sends no metrics, so its policy is misconfigured as soon as it watches the host.
tosca_definitions_version: cloudify_dsl_1_5
imports: [one.yaml]
policy_types:
  impatient:
    source: conclave:host_failure
    properties: {service: {}, timeout: {default: 2}, interval_between_workflows: {default: 5}}
groups:
  hosts:
    members: [host]
    policies:
      silent:
        type: impatient
        properties: {service: [example]}
        triggers:
          mark:
            type: cloudify.policies.triggers.execute_workflow
            parameters:
              workflow: execute_operation
              workflow_parameters: {operation: cloudify.interfaces.lifecycle.precreate}
