# Add your Alertmanager under `alerting`. One redis_exporter on the same host serves all servers and sentinels.
# It sends its password to any target that it is given, so it must listen only on loopback:
#
#   REDIS_PASSWORD=EXPORTER_PASSWORD prometheus-redis-exporter -web.listen-address 127.0.0.1:9121 \
#     -redis.addr '' -redis.user exporter -config-command - -connection-timeout 3s \
#     -tls-ca-cert-file /etc/prometheus/ca.pem \
#     -tls-client-cert-file /etc/prometheus/client.pem -tls-client-key-file /etc/prometheus/client.key
#
# Its user lacks `+slowlog|get`, which shows message bodies. The exporter still tries it, so `ACL LOG` lists it as denied.
global:
  scrape_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  # The instances of the service, which need the `http` feature and call `serve_http`.
  - job_name: billing
    static_configs:
      - targets: ["10.0.1.1:9464", "10.0.1.2:9464"]

  - job_name: redis
    static_configs:
      - targets: ["10.0.0.1:6379", "10.0.0.2:6379", "10.0.0.3:6379"]
    metrics_path: /scrape
    relabel_configs: &through_the_exporter
      - { source_labels: [__address__], target_label: instance }
      - { source_labels: [__address__], target_label: __param_target, replacement: "rediss://$1" }
      - { target_label: __address__, replacement: "127.0.0.1:9121" }

  - job_name: sentinel
    static_configs:
      - targets: ["10.0.0.1:26379", "10.0.0.2:26379", "10.0.0.3:26379"]
    metrics_path: /scrape
    relabel_configs: *through_the_exporter
