# Paths are relative to this file. `cairn config` rewrites targets.json, which also gives each role its job label.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: cairn
    scheme: https
    authorization: {credentials_file: metrics-token}
    tls_config: {ca_file: ca.pem}
    file_sd_configs: [{files: [targets.json]}]
