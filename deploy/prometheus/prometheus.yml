# Scrapes a three-node cluster. Replace the addresses, and copy the cluster's ca.pem and alerts.yml next to this file.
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
    static_configs:
      - targets: [192.0.2.11:8500, 192.0.2.12:8500, 192.0.2.13:8500]
