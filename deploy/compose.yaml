# Three nodes, Prometheus, Alertmanager and Grafana on one machine, for tests:
#   docker compose -f deploy/compose.yaml up --build --detach
#   docker compose -f deploy/compose.yaml exec node1 mainstay status
# Console: http://localhost:7402, 7412 or 7422    Dashboards: http://localhost:3000    Alerts: http://localhost:9093
#
# The network between the containers is not encrypted. In production, run one node per machine, with TLS.

x-node: &node
  # node1 builds it.
  image: mainstay
  pull_policy: never
  environment:
    MAINSTAY__NODE__PEERS: 1=node1:7401,2=node2:7401,3=node3:7401
    MAINSTAY__LISTEN__CLIENT: 0.0.0.0:7400
    MAINSTAY__LISTEN__PEER: 0.0.0.0:7401
    MAINSTAY__LISTEN__HTTP: 0.0.0.0:7402
    MAINSTAY__LISTEN__INSECURE: "true"
    MAINSTAY__ARCHIVE__REPOSITORY: file:///var/lib/mainstay/bucket
    MAINSTAY__RECOVERY__RPO: 40s
    MAINSTAY__RECOVERY__RTO: 5m
    # For commands that you run in a container.
    MAINSTAY_ENDPOINTS: node1:7400,node2:7400,node3:7400
    MAINSTAY_REPOSITORY: file:///var/lib/mainstay/bucket
  restart: unless-stopped
  # A primary hands over to another node, or archives its last writes, before it stops.
  stop_grace_period: 60s

services:
  node1:
    <<: *node
    build: { context: .., dockerfile: deploy/Dockerfile }
    pull_policy: build
    command: server --node-id 1 --advertise node1
    ports: ["127.0.0.1:7402:7402"]
    volumes: ["node1:/var/lib/mainstay/data", "bucket:/var/lib/mainstay/bucket"]
  node2:
    <<: *node
    command: server --node-id 2 --advertise node2
    ports: ["127.0.0.1:7412:7402"]
    volumes: ["node2:/var/lib/mainstay/data", "bucket:/var/lib/mainstay/bucket"]
  node3:
    <<: *node
    command: server --node-id 3 --advertise node3
    ports: ["127.0.0.1:7422:7402"]
    volumes: ["node3:/var/lib/mainstay/data", "bucket:/var/lib/mainstay/bucket"]

  prometheus:
    image: prom/prometheus:v3.5.0
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro

  alertmanager:
    image: prom/alertmanager:v0.28.1
    ports: ["127.0.0.1:9093:9093"]
    volumes: ["./alertmanager.yml:/etc/alertmanager/alertmanager.yml:ro"]

  grafana:
    image: grafana/grafana:12.1.0
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/overview.json
    volumes: ["./dashboards:/var/lib/grafana/dashboards:ro"]
    configs:
      - { source: grafana_data, target: /etc/grafana/provisioning/datasources/mainstay.yaml }
      - { source: grafana_dashboards, target: /etc/grafana/provisioning/dashboards/mainstay.yaml }

configs:
  grafana_data:
    content: |
      apiVersion: 1
      datasources: [{ name: Prometheus, type: prometheus, url: "http://prometheus:9090", isDefault: true }]
  grafana_dashboards:
    content: |
      apiVersion: 1
      providers: [{ name: Mainstay, type: file, options: { path: /var/lib/grafana/dashboards } }]

volumes:
  node1:
  node2:
  node3:
  bucket:
