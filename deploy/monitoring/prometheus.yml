# Prometheus configuration of ../compose.yaml.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # Unless the policy lets anyone read statistics, add `authorization: {credentials_file: ...}` with an API key that has `stats.read` on `*`.
  - job_name: streamcast
    static_configs:
      - targets: ["broker:8765"]
