tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml, bed.yaml]
deployment_settings:
  default_schedules:
    weekly: {workflow: check_drift, since: '2099-01-01 00:00', recurrence: 1 w}
