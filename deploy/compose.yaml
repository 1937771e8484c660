# A broker with Prometheus and Grafana. The broker needs an API key before it starts:
#
#   docker compose -f deploy/compose.yaml run --rm broker keys add admin --grant 'data.*=*' --grant 'control.*=*' --file keys.json
#   docker compose -f deploy/compose.yaml up
#
# Only statistics need no key, so that Prometheus can scrape them. All ports are published on loopback only.
# Under the engine's default seccomp profile the broker runs on epoll. For io_uring, see Containerfile and add
# `security_opt: ["seccomp=seccomp.json"]`.

name: streamcast

services:
  broker:
    build: {context: .., dockerfile: deploy/Containerfile}
    image: streamcast-uring
    restart: unless-stopped
    ports: ["127.0.0.1:8765:8765"]
    volumes: ["streams:/data"]
    configs:
      - {source: broker, target: /etc/streamcast.toml}
      - {source: policy, target: /etc/policy.toml}
    # Must exceed stop_timeout_s in the configuration (default 10 s).
    stop_grace_period: 30s
    ulimits:
      nofile: 1048576
      memlock: 67108864
    healthcheck:
      # The image has no HTTP client.
      test:
        - CMD
        - bash
        - -c
        - exec 3<>/dev/tcp/127.0.0.1/8765 && printf 'GET /readyz HTTP/1.1\r\nHost:localhost\r\n\r\n' >&3 && head -n 1 <&3 | grep -q ' 200 '
      interval: 10s
      timeout: 5s
      start_period: 5m

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["./monitoring:/etc/prometheus:ro", "prometheus:/prometheus"]

  grafana:
    image: docker.io/grafana/grafana:12.1.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    volumes: ["./monitoring/dashboard.json:/etc/grafana/dashboards/streamcast.json:ro", "grafana:/var/lib/grafana"]
    configs:
      - {source: datasources, target: /etc/grafana/provisioning/datasources/streamcast.yml}
      - {source: dashboards, target: /etc/grafana/provisioning/dashboards/streamcast.yml}

configs:
  broker:
    content: |
      [auth]
      policy = "/etc/policy.toml"
      keys = "/data/keys.json"

      [[stream]]
      name = "events"
      durable = true
  policy:
    content: |
      [anonymous.grants]
      "stats.read" = "*"
  datasources:
    content: |
      apiVersion: 1
      datasources:
        - {name: Prometheus, type: prometheus, access: proxy, url: "http://prometheus:9090", isDefault: true}
  dashboards:
    content: |
      apiVersion: 1
      providers:
        - {name: streamcast, type: file, options: {path: /etc/grafana/dashboards}}

volumes:
  streams:
  prometheus:
  grafana:
