# An example for Prometheus. Each node needs `listen.health_host` in its configuration: see
# docs/operate/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # One job for each cluster. The rules expect that its name begins with "tumbler".
  - job_name: tumbler
    scheme: https
    tls_config:
      ca_file: ca.pem # a copy of the nodes' tls.ca. Prometheus needs no certificate of its own
    static_configs:
      # All nodes, also the recovery nodes: a name in the node's certificate, and the port
      # listen.health.
      - targets: [node-1.example.com:8446, node-2.example.com:8446, node-3.example.com:8446]
