# Envoy in front of three nodes with TLS. It passes TLS through, so it needs no key.
# For nodes without TLS, remove transport_socket_matches and transport_socket_match_criteria.
#
# Only one of three nodes is the primary. With its default panic threshold, Envoy would ignore the health checks then.

static_resources:
  listeners:
    - address: { socket_address: { address: 0.0.0.0, port_value: 8400 } }
      filter_chains:
        - filters:
            - name: envoy.filters.network.tcp_proxy
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
                stat_prefix: grpc
                cluster: grpc
    - address: { socket_address: { address: 0.0.0.0, port_value: 8402 } }
      filter_chains:
        - filters:
            - name: envoy.filters.network.tcp_proxy
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
                stat_prefix: primary
                cluster: primary
    - address: { socket_address: { address: 0.0.0.0, port_value: 8403 } }
      filter_chains:
        - filters:
            - name: envoy.filters.network.tcp_proxy
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
                stat_prefix: reads
                cluster: reads

  clusters:
    - name: primary
      connect_timeout: 1s
      close_connections_on_host_health_failure: true
      common_lb_config: { healthy_panic_threshold: { value: 0 } }
      health_checks: &is_primary
        - http_health_check: { path: "/primary" }
          transport_socket_match_criteria: { check: true }
          timeout: 2s
          interval: 0.5s
          no_traffic_interval: 0.5s
          unhealthy_threshold: 2
          healthy_threshold: 1
      transport_socket_matches: &tls_for_checks
        - name: check
          match: { check: true }
          transport_socket:
            name: envoy.transport_sockets.tls
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
              common_tls_context:
                tls_params: { tls_maximum_protocol_version: TLSv1_3 }
                validation_context:
                  trusted_ca: { filename: /etc/mainstay/ca.crt }
                  match_typed_subject_alt_names: [{ san_type: DNS, matcher: { exact: node.mainstay.internal } }]
      load_assignment:
        cluster_name: primary
        endpoints: &http_ports
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 10.0.0.1, port_value: 7402 } } }
              - endpoint: { address: { socket_address: { address: 10.0.0.2, port_value: 7402 } } }
              - endpoint: { address: { socket_address: { address: 10.0.0.3, port_value: 7402 } } }

    - name: replicas
      connect_timeout: 1s
      close_connections_on_host_health_failure: true
      common_lb_config: { healthy_panic_threshold: { value: 0 } }
      health_checks:
        - http_health_check: { path: "/replica?max_lag=5s" }
          transport_socket_match_criteria: { check: true }
          timeout: 2s
          interval: 0.5s
          no_traffic_interval: 0.5s
          unhealthy_threshold: 2
          healthy_threshold: 1
      transport_socket_matches: *tls_for_checks
      load_assignment:
        cluster_name: replicas
        # One recent replica of three nodes is enough to keep reads from the primary.
        policy: { overprovisioning_factor: 300 }
        endpoints: *http_ports

    - name: grpc
      connect_timeout: 1s
      close_connections_on_host_health_failure: true
      common_lb_config: { healthy_panic_threshold: { value: 0 } }
      health_checks: *is_primary
      transport_socket_matches: *tls_for_checks
      load_assignment:
        cluster_name: grpc
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address: { socket_address: { address: 10.0.0.1, port_value: 7400 } }
                  health_check_config: { port_value: 7402 }
              - endpoint:
                  address: { socket_address: { address: 10.0.0.2, port_value: 7400 } }
                  health_check_config: { port_value: 7402 }
              - endpoint:
                  address: { socket_address: { address: 10.0.0.3, port_value: 7400 } }
                  health_check_config: { port_value: 7402 }

    # The primary takes the reads if no replica is recent enough.
    - name: reads
      connect_timeout: 1s
      lb_policy: CLUSTER_PROVIDED
      common_lb_config: { healthy_panic_threshold: { value: 0 } }
      cluster_type:
        name: envoy.clusters.aggregate
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.clusters.aggregate.v3.ClusterConfig
          clusters: [replicas, primary]
