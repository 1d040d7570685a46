# Prometheus for a single server. The rules and the dashboard expect the job name `postseal`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [postseal-alerts.yml]

alerting:
  alertmanagers:
    - static_configs:
        - targets: ["127.0.0.1:9093"]

scrape_configs:
  - job_name: postseal
    static_configs:
      - targets: ["127.0.0.1:8080"]
  - job_name: postseal-host
    static_configs:
      - targets: ["127.0.0.1:9100"]
