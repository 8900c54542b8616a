# Watches the three members of `make cluster`. For your own, change the targets: docs/reference/alerts.md.

global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # One job for each cluster. The rules look for "etcd" in its name.
  - job_name: detcd
    static_configs:
      - targets: ["127.0.0.1:2379", "127.0.0.1:2479", "127.0.0.1:2579"]
    # For client ports with TLS. A port of --listen-metrics-urls=http://… needs none of this.
    #scheme: https
    #tls_config: {ca_file: ca.pem, cert_file: client.pem, key_file: client.key}

# Without an Alertmanager, alerts are shown but not sent.
#alerting:
#  alertmanagers:
#    - static_configs:
#        - targets: ["127.0.0.1:9093"]
