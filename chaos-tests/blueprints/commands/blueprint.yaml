tosca_definitions_version: cloudify_dsl_1_5
imports: [cloudify/types/types.yaml, bed.yaml]
deployment_settings:
  default_groups: [garden]
  default_schedules:
    daily: {workflow: check_status, since: '2099-01-01 00:00', recurrence: 1 d}
