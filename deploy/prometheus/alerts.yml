# Alert rules for Conclave. The `code` label names an entry in docs/operations/runbook.md.
groups:
  - name: conclave
    rules:
      # A node in a minority reports an outage although the others work, so all responding nodes must agree.
      - alert: ConclaveUnavailable
        expr: min by (job, code) (conclave_cluster_causes{severity="critical"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} does not accept writes: {{ $labels.code }}"
          description: "Run `conclave status` on any node for the cause and its remedy."

      - alert: ConclaveAllNodesDown
        expr: max by (job) (up{job=~"conclave.*"}) == 0 or absent(up{job=~"conclave.*"})
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ or $labels.job \"Conclave\" }} responds"
          description: "Check the nodes, and the network between them and Prometheus."

      - alert: ConclaveNodeDown
        expr: up{job=~"conclave.*"} == 0
        for: 2m
        labels: {severity: error}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: "Check its manager with `systemctl status conclave`."

      # The rules for causes cannot fire without this metric.
      - alert: ConclaveMetricsAbsent
        expr: up{job=~"conclave.*"} == 1 unless on (job, instance) conclave_cluster_causes
        for: 2m
        labels: {severity: error}
        annotations:
          summary: "{{ $labels.instance }} responds, but without the cluster's status"
          description: "Check that Prometheus scrapes /metrics on the status port, and drops no metrics."

      - alert: ConclaveDegraded
        expr: max by (job, code) (conclave_cluster_causes{severity="error"}) > 0
        for: 2m
        labels: {severity: error}
        annotations:
          summary: "{{ $labels.job }} is degraded: {{ $labels.code }}"
          description: "Run `conclave status` on any node for the cause and its remedy."

      - alert: ConclaveAtRisk
        expr: max by (job, code) (conclave_cluster_causes{severity="warning"}) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is at risk: {{ $labels.code }}"
          description: "Run `conclave status` on any node for the cause and its remedy."

      # This limit suits a daily backup. An absent age counts as too old, unless all nodes say that backups are off.
      - alert: ConclaveBackupTooOld
        expr: >-
          min by (job) (conclave_backup_age_seconds) > 26 * 3600
          or (max by (job) (up{job=~"conclave.*"}) == 1
            unless on (job) conclave_backup_age_seconds
            unless on (job) max by (job) (conclave_backup_enabled) == 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has no backup from the last 26 hours"
          description: "Run `conclave backup create`, and check `backup.schedule`."

      - alert: ConclaveRecoveryPointTooOld
        expr: >-
          min by (job) (conclave_backup_lag_seconds) > 3600
          or (max by (job) (up{job=~"conclave.*"}) == 1
            unless on (job) conclave_backup_lag_seconds
            unless on (job) max by (job) (conclave_backup_enabled) == 0)
        for: 10m
        labels: {severity: error}
        annotations:
          summary: "The changes of the last hour in {{ $labels.job }} cannot be restored"
          description: "Run `conclave status` on any node for the cause and its remedy."
