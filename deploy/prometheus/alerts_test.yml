# Tests of the alert rules: `promtool test rules alerts_test.yml`.
rule_files: [alerts.yml]
tests:
  - name: nothing is scraped
    interval: 1m
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{alertname="ConclaveAllNodesDown"}', value: 1}]

  - name: a node responds without any metric
    interval: 1m
    input_series: [{series: 'up{job="conclave", instance="a"}', values: 1x20}]
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="ConclaveMetricsAbsent"}', value: 1}
          - {labels: '{alertname="ConclaveBackupTooOld"}', value: 1}
          - {labels: '{alertname="ConclaveRecoveryPointTooOld"}', value: 1}

  - name: backups are turned off
    interval: 1m
    input_series:
      - &up {series: 'up{job="conclave", instance="a"}', values: 1x60}
      - &no_causes {series: 'conclave_cluster_causes{job="conclave", instance="a", severity="error"}', values: 0x60}
      - &no_backups {series: 'conclave_backup_enabled{job="conclave", instance="a"}', values: 0x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 15m
        exp_samples: []

  - name: one node fails
    interval: 1m
    input_series:
      - *up
      - *no_backups
      - {series: 'up{job="conclave", instance="b"}', values: 0x60}
      - {series: 'conclave_node_down{job="conclave", instance="a", node="node1"}', values: 0x60}
      - {series: 'conclave_node_down{job="conclave", instance="a", node="node2"}', values: 1x60}
      - series: 'conclave_cluster_causes{job="conclave", instance="a", severity="warning", code="no_redundancy"}'
        values: 1x60
      - series: 'conclave_cluster_root_causes{job="conclave", instance="a", severity="error", code="node_unreachable"}'
        values: 1x60
    promql_expr_test:
      - expr: count by (alertname, node) (ALERTS)
        eval_time: 15m
        exp_samples: [{labels: '{alertname="ConclaveNodeDown", node="node2"}', value: 1}]

  - name: a running node cannot be scraped, and tenants have problems
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - {series: 'up{job="conclave", instance="b"}', values: 0x60}
      - {series: 'conclave_node_down{job="conclave", instance="a", node="node2"}', values: 0x60}
      - {series: 'conclave_executions_stuck{job="conclave", instance="a"}', values: 1x60}
      - {series: 'conclave_secrets_providers_unavailable{job="conclave", instance="a"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="ConclaveNodeNotScraped"}', value: 1}
          - {labels: '{alertname="ConclaveExecutionsStuck"}', value: 1}
          - {labels: '{alertname="ConclaveSecretsProvidersFailing"}', value: 1}

  - name: packet loss and a flapping node appear in only half of the scrapes
    interval: 1m
    input_series:
      - *up
      - *no_backups
      - series: 'conclave_cluster_causes{job="conclave", instance="a", severity="warning", code="packet_loss"}'
        values: 1 0 1 0 1 0 1 0
      - series: 'conclave_cluster_causes{job="conclave", instance="a", severity="warning", code="node_flapping"}'
        values: 1 0 1 0 1 0 1 0
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="ConclaveNodeFlapping"}', value: 1}
          - {labels: '{alertname="ConclavePacketLoss"}', value: 1}

  - name: archiving stops, although the newest backup is recent
    interval: 1m
    input_series:
      - {series: 'up{job="conclave", instance="a"}', values: 1x80}
      - {series: 'conclave_cluster_causes{job="conclave", instance="a", severity="error"}', values: 0x80}
      - {series: 'conclave_backup_enabled{job="conclave", instance="a"}', values: 1x80}
      - {series: 'conclave_backup_age_seconds{job="conclave", instance="a"}', values: 0+60x80}
      - {series: 'conclave_backup_lag_seconds{job="conclave", instance="a"}', values: 0+60x80}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 55m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 75m
        exp_samples: [{labels: '{alertname="ConclaveRecoveryPointTooOld"}', value: 1}]

  - name: unplanned outages use up the budget
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_outage_seconds{job="conclave", instance="a", period="last_30_days", outages="unplanned"}'
        values: 0+60x60
      - series: 'conclave_outage_seconds{job="conclave", instance="a", period="last_30_days", outages="all"}'
        values: 9000x60
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 40m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples: [{labels: '{alertname="ConclaveAvailabilityLow"}', value: 1}]

  - name: a drill fails
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_drill_passed{job="conclave", instance="a"}'
        values: 1x10 0x10
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="ConclaveDrillFailed"}', value: 1}]

  - name: the last drill becomes 35 days old
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_drill_timestamp_seconds{job="conclave", instance="a"}'
        values: "-3023400x20"
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="ConclaveDrillOverdue"}', value: 1}]

  - name: the last real fault becomes 100 days old while switchovers run
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_drill_timestamp_seconds{job="conclave", instance="a"}'
        values: "0x20"
      - series: 'conclave_drill_kind_timestamp_seconds{job="conclave", instance="a", kind="switchover"}'
        values: "0x20"
      - series: 'conclave_drill_oldest_timestamp_seconds{job="conclave", instance="a"}'
        values: "-30000000x20"
      - series: 'conclave_drill_kind_timestamp_seconds{job="conclave", instance="a", kind="kill"}'
        values: "-8639400x20"
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="ConclaveFaultDrillOverdue"}', value: 1}]

  - name: only switchovers have run for 100 days
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_drill_timestamp_seconds{job="conclave", instance="a"}'
        values: "0x20"
      - series: 'conclave_drill_kind_timestamp_seconds{job="conclave", instance="a", kind="switchover"}'
        values: "0x20"
      - series: 'conclave_drill_oldest_timestamp_seconds{job="conclave", instance="a"}'
        values: "-8639400x20"
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="ConclaveFaultDrillOverdue"}', value: 1}]

  - name: a switchover passes after a real fault has failed
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_drill_passed{job="conclave", instance="a"}'
        values: 1x20
      - series: 'conclave_drill_kind_passed{job="conclave", instance="a", kind="kill"}'
        values: 0x20
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="ConclaveDrillFailed"}', value: 1}]

  - name: the first install fails
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_executions_total{job="conclave", instance="a", workflow="install", result="failed"}'
        values: 0x10 1x10
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 10m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="ConclaveExecutionsFailing"}', value: 1}]

  - name: a deployment stays failed
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_deployments{job="conclave", instance="a", health="failed"}'
        values: 1x40
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 25m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples: [{labels: '{alertname="ConclaveDeploymentsFailed"}', value: 1}]

  - name: agents do not respond
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_agents{job="conclave", instance="a", state="nonresponsive"}'
        values: 1x40
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="ConclaveAgentsNonresponsive"}', value: 1}]

  - name: agents have not returned after a restore
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_agents{job="conclave", instance="a", state="restored"}'
        values: 1x40
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{labels: '{alertname="ConclaveAgentsNonresponsive"}', value: 1}]

  - name: policies are held
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_policies{job="conclave", instance="a", state="held"}'
        values: 1x40
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{labels: '{alertname="ConclaveHealsHeld"}', value: 1}]

  - name: a policy is misconfigured
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_policies{job="conclave", instance="a", state="misconfigured"}'
        values: 1x40
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{alertname="ConclavePoliciesFailing"}', value: 1}]

  - name: an execution stays queued
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_execution_queue_age_seconds{job="conclave", instance="a"}'
        values: 0+60x20
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="ConclaveQueueStuck"}', value: 1}]

  - name: a tenant's receiver is down
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_webhook_queue_age_seconds{job="conclave", instance="a"}'
        values: 0+60x20
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 17m
        exp_samples: [{labels: '{alertname="ConclaveWebhooksFailing"}', value: 1}]

  - name: the metrics of executions disappear
    interval: 1m
    input_series:
      - *up
      - *no_causes
      - *no_backups
      - series: 'conclave_ready{job="conclave", instance="a"}'
        values: 1x30
      - series: 'conclave_executions_queued{job="conclave", instance="a"}'
        values: 0x10 stale
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: []}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: '{alertname="ConclaveWorkMetricsAbsent"}', value: 1}]
