# Scrapes all nodes of a cluster. Replace the address, and copy the cluster's ca.pem and alerts.yml next to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # Use one job for each cluster, and start its name with "conclave".
  - job_name: conclave
    scheme: https
    tls_config:
      ca_file: ca.pem
    # The cluster lists its current nodes. Use the virtual IP or the load balancer, which outlives every node.
    http_sd_configs:
      - url: https://192.0.2.10:8500/v1/cluster/prometheus-targets
        refresh_interval: 15s
        tls_config:
          ca_file: ca.pem
