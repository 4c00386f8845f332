# Traefik as an API gateway in front of three nodes with TLS: traefik --configFile /etc/mainstay/traefik.yaml
# It ends TLS, so its clients use tokens or passwords. Do not add the middleware `retry`: a write must never be sent twice.

entryPoints:
  grpc:
    address: 0.0.0.0:8400
    # A stream of requests can stay open for days.
    transport: { respondingTimeouts: { readTimeout: 0 } }
  # A key can contain // and .., which are no directories.
  writes: { address: "0.0.0.0:8402", http: { sanitizePath: false } }
  reads: { address: "0.0.0.0:8403", http: { sanitizePath: false } }
providers:
  file: { filename: /etc/mainstay/traefik.yaml }
global: { checkNewVersion: false, sendAnonymousUsage: false }

tls:
  stores:
    # Any certificate that your clients accept.
    default: { defaultCertificate: { certFile: /etc/mainstay/balancer.crt, keyFile: /etc/mainstay/balancer.key } }

http:
  routers:
    grpc: { entryPoints: [grpc], rule: "PathPrefix(`/`)", tls: {}, service: grpc }
    writes: { entryPoints: [writes], rule: "PathPrefix(`/`)", tls: {}, service: primary }
    reads: { entryPoints: [reads], rule: "Method(`GET`)", tls: {}, service: reads }
  serversTransports:
    nodes: { serverName: node.mainstay.internal, rootCAs: [/etc/mainstay/ca.crt] }
  services:
    grpc:
      loadBalancer:
        serversTransport: nodes
        healthCheck: { path: /primary, port: 7402, interval: 500ms, timeout: 2s }
        servers: [{ url: "https://10.0.0.1:7400" }, { url: "https://10.0.0.2:7400" }, { url: "https://10.0.0.3:7400" }]
    primary:
      loadBalancer:
        serversTransport: nodes
        healthCheck: { path: /primary, interval: 500ms, timeout: 2s }
        servers: &nodes [{ url: "https://10.0.0.1:7402" }, { url: "https://10.0.0.2:7402" }, { url: "https://10.0.0.3:7402" }]
    reads:
      failover: { service: replicas, fallback: survivors }
    replicas:
      loadBalancer:
        serversTransport: nodes
        healthCheck: { path: "/replica?max_lag=5s", interval: 500ms, timeout: 2s }
        servers: *nodes
    # Without a majority, these still serve the reads that accept old data.
    survivors:
      loadBalancer:
        serversTransport: nodes
        healthCheck: { path: "/readyz?exclude=primary", interval: 500ms, timeout: 2s }
        servers: *nodes
