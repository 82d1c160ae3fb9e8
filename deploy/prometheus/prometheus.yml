# Scrapes the roles of one host, with the addresses of deploy/config.
# `cairn up` and `cairn config add-monitoring` write files for their own clusters; see docs/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

# Metrics ports beyond loopback speak TLS and require a token, best that of `metrics_token_file`. Add to each job then:
#   scheme: https
#   authorization: {credentials_file: /etc/cairn/metrics-token}
#   tls_config: {ca_file: /etc/cairn/ca.pem}
scrape_configs:
  - job_name: cairn-router
    static_configs:
      - targets: ["127.0.0.1:7404"]
  - job_name: cairn-agent
    static_configs:
      - targets: ["127.0.0.1:7402"]
  - job_name: cairn-index
    static_configs:
      - targets: ["127.0.0.1:7401"]
  # Hosts with a tier:
  # - job_name: cairn-tier
  #   static_configs:
  #     - targets: ["127.0.0.1:7403"]
