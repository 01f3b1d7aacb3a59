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
      - {series: 'up{job="conclave", instance="a"}', values: 1x20}
      - {series: 'conclave_cluster_causes{job="conclave", instance="a", severity="error"}', values: 0x20}
      - {series: 'conclave_backup_enabled{job="conclave", instance="a"}', values: 0x20}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 15m
        exp_samples: []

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
