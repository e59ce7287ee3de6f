# Collects the metrics of three nodes that run with --http-port 8379. Step 7 of docs/PRODUCTION.md installs it.
# Give each cluster its own job: the alerts tell clusters apart by the labels "job" and "namespace".
# Check your changes with: promtool check config /etc/prometheus/prometheus.yml
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: kv-store
    static_configs:
      - targets: ["10.0.0.1:8379", "10.0.0.2:8379", "10.0.0.3:8379"]
    # For nodes with --password-file. This file has the password alone, in one line.
    # For a user that can read the metrics but no key: ACL SETUSER prometheus on >PASSWORD +info
    basic_auth:
      username: default
      password_file: kv-password
    # For nodes with --tls-cert, uncomment these two lines:
    # scheme: https
    # tls_config: {ca_file: kv-ca.pem}
