# Collects the metrics of the nodes in compose.yaml.
global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files: [alerts.yml]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["alertmanager:9093"]

scrape_configs:
  - job_name: mainstay
    static_configs:
      - targets: ["node1:7402", "node2:7402", "node3:7402"]
