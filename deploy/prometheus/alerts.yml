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
        expr: max by (job) (up{job=~"conclave.*"}) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ $labels.job }} responds"
          description: "Check the nodes, and the network between them and Prometheus."

      - alert: ConclaveNodeDown
        expr: up{job=~"conclave.*"} == 0
        for: 2m
        labels: {severity: error}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          description: "Check its manager with `systemctl status conclave`."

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

      # This limit suits a daily backup.
      - alert: ConclaveBackupTooOld
        expr: min by (job) (conclave_backup_age_seconds) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup of {{ $labels.job }} is {{ $value | humanizeDuration }} old"
          description: "Run `conclave backup create`, and check `backup.schedule`."
