# The part of prometheus.yml that is about a cluster of Ares. docs/admin/monitoring.md has more.
rule_files:
  - alerts.yml
scrape_configs:
  - job_name: ares
    static_configs:
      - targets: ["10.0.0.1:7401", "10.0.0.2:7401", "10.0.0.3:7401"]
    # In a secure cluster, too: the file of `ares token create --role viewer`, and the CA that `ares login` keeps.
    # scheme: https
    # tls_config: { ca_file: /etc/prometheus/ares-ca.pem }
    # authorization: { credentials_file: /etc/prometheus/ares-token }
  # Figures of each GPU, if you want them: 7 series a GPU. In a secure cluster with the same three lines.
  - job_name: ares-gpus
    metrics_path: /metrics/gpus
    static_configs:
      - targets: ["10.0.0.1:7401", "10.0.0.2:7401", "10.0.0.3:7401"]
