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

      # The other nodes report a failed one. The rules for causes leave out everything that follows from it.
      - alert: ConclaveNodeDown
        expr: max by (job, node) (conclave_node_down) == 1
        for: 2m
        labels: {severity: error}
        annotations:
          summary: "{{ $labels.node }} of {{ $labels.job }} does not respond"
          description: "Check its manager with `systemctl status conclave`."

      - alert: ConclaveNodeNotScraped
        expr: >-
          up{job=~"conclave.*"} == 0
          and on (job) max by (job) (conclave_node_down) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}, although the other nodes reach it"
          description: "Check the target's address, its certificate, and the network between it and Prometheus."

      # The rules for causes cannot fire without this metric.
      - alert: ConclaveMetricsAbsent
        expr: up{job=~"conclave.*"} == 1 unless on (job, instance) conclave_cluster_causes
        for: 2m
        labels: {severity: error}
        annotations:
          summary: "{{ $labels.instance }} responds, but without the cluster's status"
          description: "Check that Prometheus scrapes /metrics on the status port, and drops no metrics."

      - alert: ConclaveDegraded
        expr: max by (job, code) (conclave_cluster_root_causes{severity="error", code!="node_unreachable"}) > 0
        for: 2m
        labels: {severity: error}
        annotations:
          summary: "{{ $labels.job }} is degraded: {{ $labels.code }}"
          description: "Run `conclave status` on any node for the cause and its remedy."

      - alert: ConclaveAtRisk
        expr: >-
          max by (job, code) (conclave_cluster_root_causes{severity="warning", code!~"node_flapping|packet_loss"}) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} is at risk: {{ $labels.code }}"
          description: "Run `conclave status` on any node for the cause and its remedy."

      # The nodes have already observed these faults over time, and a failed scrape must not reset the alert.
      - alert: ConclaveNodeFlapping
        expr: max by (job, code) (max_over_time(conclave_cluster_causes{code="node_flapping"}[2m])) > 0
        labels: {severity: error}
        annotations:
          summary: "A node of {{ $labels.job }} keeps failing and returning"
          description: "Run `conclave status` on any node for the cause and its remedy."

      - alert: ConclavePacketLoss
        expr: max by (job, code) (max_over_time(conclave_cluster_causes{code="packet_loss"}[2m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The network between the nodes of {{ $labels.job }} loses packets"
          description: "conclave_peer_packet_loss_ratio shows the affected links."

      # This limit suits a daily backup. An absent age counts as too old, unless all nodes say that backups are off.
      - alert: ConclaveBackupTooOld
        expr: >-
          max by (job) (min by (job, target) (conclave_backup_age_seconds)) > 26 * 3600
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
          max by (job) (min by (job, target) (conclave_backup_lag_seconds)) > 3600
          or (max by (job) (up{job=~"conclave.*"}) == 1
            unless on (job) conclave_backup_lag_seconds
            unless on (job) max by (job) (conclave_backup_enabled) == 0)
        for: 10m
        labels: {severity: error}
        annotations:
          summary: "The changes of the last hour in {{ $labels.job }} cannot be restored"
          description: "Run `conclave status` on any node for the cause and its remedy."

      # This limit is 0.1 % of 30 days.
      - alert: ConclaveAvailabilityLow
        expr: min by (job) (conclave_outage_seconds{period="last_30_days", outages="unplanned"}) > 2592
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} was available for less than 99.9 % of the last 30 days"
          description: "/v1/cluster/availability lists the outages."

      - alert: ConclaveDrillFailed
        expr: min by (job) (conclave_drill_passed) == 0 or min by (job) (conclave_drill_kind_passed) == 0
        labels: {severity: error}
        annotations:
          summary: "The last drill of {{ $labels.job }}, or its last test of one kind of fault, has failed"
          description: "`conclave status` names the kind. Read its report on the console's Cluster page, and repeat it."

      # This limit suits a monthly drill. A cluster that has never had a drill has no such metric.
      - alert: ConclaveDrillOverdue
        expr: time() - max by (job) (conclave_drill_timestamp_seconds) > 35 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has had no drill for 35 days"
          description: "Run `conclave drill`, and check `drills.schedule`."

      # This limit suits a quarterly drill. If only switchovers were ever tried, the time counts from the first drill.
      - alert: ConclaveFaultDrillOverdue
        expr: |
          time() - (
            max by (job) (conclave_drill_kind_timestamp_seconds{kind!~"switchover|restore"})
            or max by (job) (conclave_drill_oldest_timestamp_seconds)
          ) > 100 * 86400
        labels: {severity: warning}
        annotations:
          summary: "No drill of {{ $labels.job }} has tried a real fault for 100 days"
          description: "Scheduled drills only move the primary. Run `conclave drill`."

      # Every node reports the figures of the whole cluster, so the rules below use max and not sum.
      - alert: ConclaveExecutionsFailing
        expr: max by (job, workflow) (increase(conclave_executions_total{result="failed"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "The workflow {{ $labels.workflow }} has failed in {{ $labels.job }}"
          description: "The console's Executions page shows the errors."

      - alert: ConclaveDeploymentsFailed
        expr: max by (job) (conclave_deployments{health="failed"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} deployments of {{ $labels.job }} have failed"
          description: "The console's Overview page shows the causes."

      - alert: ConclaveAgentsNonresponsive
        expr: sum by (job) (max by (job, state) (conclave_agents{state=~"nonresponsive|restored"})) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} agents of {{ $labels.job }} do not respond"
          description: "GET /api/v3.1/agents?state=nonresponsive&state=restored&_all_tenants=true lists them."

      - alert: ConclaveHealsHeld
        expr: max by (job) (conclave_policies{state="held"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} policies of {{ $labels.job }} are held, because many hosts fell silent together"
          description: "Check the network. If the hosts are dead, release the policies on the deployments' pages."

      - alert: ConclavePoliciesFailing
        expr: max by (job, state) (conclave_policies{state=~"misconfigured|metrics_missing|backoff"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} policies of {{ $labels.job }} are in the state {{ $labels.state }}"
          description: "A deployment's Policies tab in the console shows the reason."

      - alert: ConclaveQueueStuck
        expr: max by (job) (conclave_execution_queue_age_seconds) > 600
        labels: {severity: warning}
        annotations:
          summary: "An execution in {{ $labels.job }} has been queued for more than 10 minutes"
          description: "Its page in the console shows what it waits for."

      - alert: ConclaveExecutionsStuck
        expr: max by (job) (conclave_executions_stuck) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} executions of {{ $labels.job }} make no progress"
          description: "`store.stuck_executions` in `conclave status --json` has their IDs."

      - alert: ConclaveSecretsProvidersFailing
        expr: max by (job) (conclave_secrets_providers_unavailable) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} secrets providers of tenants in {{ $labels.job }} cannot be read"
          description: "The manager's log names each provider and its tenant."

      - alert: ConclaveWebhooksFailing
        expr: max by (job) (conclave_webhook_queue_age_seconds) > 900
        labels: {severity: warning}
        annotations:
          summary: "A tenant's webhook in {{ $labels.job }} has received nothing for 15 minutes"
          description: "GET /api/v3.1/webhooks?_all_tenants=true shows the errors."

      # The rules for executions cannot fire without these metrics. A node drops them when it cannot read them.
      - alert: ConclaveWorkMetricsAbsent
        expr: max by (job) (conclave_ready) == 1 unless on (job) conclave_executions_queued
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} accepts writes, but exports no metrics of executions"
          description: "Run `conclave status` on any node, and check that Prometheus drops no metrics."
