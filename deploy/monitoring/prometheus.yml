# Scrapes the three members of `make cluster`. Change the targets for your own cluster: see docs/reference/alerts.md.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # One job per cluster. The alert rules match job names that contain "etcd".
  - job_name: detcd
    static_configs:
      - targets: ["127.0.0.1:2379", "127.0.0.1:2479", "127.0.0.1:2579"]
    # For client ports with TLS. Not needed for a plaintext --listen-metrics-urls port.
    #scheme: https
    #tls_config: {ca_file: ca.pem, cert_file: client.pem, key_file: client.key}

# Without an Alertmanager, alerts are shown but not sent.
#alerting:
#  alertmanagers:
#    - static_configs:
#        - targets: ["127.0.0.1:9093"]
