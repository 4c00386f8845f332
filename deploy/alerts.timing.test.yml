# Tests of when alerts fire, and of failovers: promtool test rules deploy/alerts.timing.test.yml
# They evaluate the rules every 15 s, which would take too long for the hours that alerts.test.yml covers.

rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: A failover neither ends an alert about the cluster nor restarts its wait
    # Node a is the primary for two minutes. Node b is scraped as the primary 30 s later, and knows its repository after five minutes.
    interval: 15s
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x7 stale }
      - { series: 'mainstay_role{job="db", instance="b", role="primary"}', values: _x10 1x30 }
      - { series: 'mainstay_cluster_members{job="db", instance="a"}', values: 3x7 stale }
      - { series: 'mainstay_cluster_members{job="db", instance="b"}', values: _x10 3x30 }
      - { series: 'mainstay_tolerated_failures{job="db", instance="a"}', values: 0x7 stale }
      - { series: 'mainstay_tolerated_failures{job="db", instance="b"}', values: _x10 0x30 }
      - { series: 'mainstay_degraded{job="db", instance="a"}', values: 1x7 stale }
      - { series: 'mainstay_degraded{job="db", instance="b"}', values: _x10 1x30 }
      - { series: 'mainstay_replica_connected{job="db", instance="a", node="3"}', values: 0x7 stale }
      - { series: 'mainstay_replica_connected{job="db", instance="b", node="3"}', values: _x10 0x30 }
      - { series: 'mainstay_replica_connected{job="db", instance="a", node="4"}', values: 1x7 stale }
      - { series: 'mainstay_replica_connected{job="db", instance="b", node="4"}', values: _x10 1x30 }
      - { series: 'mainstay_replica_lag_seconds{job="db", instance="a", node="4"}', values: 90x7 stale }
      - { series: 'mainstay_replica_lag_seconds{job="db", instance="b", node="4"}', values: _x10 90x30 }
      - { series: 'mainstay_link_up{job="db", instance="a", link="us"}', values: 0x7 stale }
      - { series: 'mainstay_link_up{job="db", instance="b", link="us"}', values: _x10 0x30 }
      - { series: 'mainstay_link_clock_difference_seconds{job="db", instance="a", link="us"}', values: 9x7 stale }
      - { series: 'mainstay_link_clock_difference_seconds{job="db", instance="b", link="us"}', values: _x10 9x30 }
      - { series: 'mainstay_clock_difference_seconds{job="db", instance="a"}', values: 9x7 stale }
      - { series: 'mainstay_clock_difference_seconds{job="db", instance="b"}', values: _x10 9x30 }
      - { series: 'mainstay_time_offset_seconds{job="db", instance="a"}', values: 9x7 stale }
      - { series: 'mainstay_time_offset_seconds{job="db", instance="b"}', values: _x10 9x30 }
      - { series: 'mainstay_rpo_objective_seconds{job="db", instance="a"}', values: 60x7 stale }
      - { series: 'mainstay_rpo_objective_seconds{job="db", instance="b"}', values: _x10 60x30 }
      - { series: 'mainstay_rto_objective_seconds{job="db", instance="a"}', values: 60x7 stale }
      - { series: 'mainstay_rto_objective_seconds{job="db", instance="b"}', values: _x10 60x30 }
      - { series: 'mainstay_archive_failing{job="db", instance="a"}', values: 1x7 stale }
      - { series: 'mainstay_archive_failing{job="db", instance="b"}', values: _x10 1x30 }
      - { series: 'mainstay_archive_diverged{job="db", instance="a"}', values: 1x7 stale }
      - { series: 'mainstay_archive_diverged{job="db", instance="b"}', values: _x10 1x30 }
      - { series: 'mainstay_archive_lag_seconds{job="db", instance="a"}', values: 100+15x7 stale }
      - { series: 'mainstay_archive_lag_seconds{job="db", instance="b"}', values: _x20 400+15x20 }
      - { series: 'mainstay_archive_pending_log_bytes{job="db", instance="a"}', values: 9x7 stale }
      - { series: 'mainstay_archive_pending_log_bytes{job="db", instance="b"}', values: _x10 0x9 9x20 }
      - { series: 'mainstay_archive_pending_log_max_bytes{job="db", instance="a"}', values: 10x7 stale }
      - { series: 'mainstay_archive_pending_log_max_bytes{job="db", instance="b"}', values: _x10 10x30 }
      - { series: 'mainstay_rpo_seconds{job="db", instance="a", failure="all_nodes"}', values: Inf+0x7 stale }
      - { series: 'mainstay_rpo_seconds{job="db", instance="b", failure="all_nodes"}', values: _x20 Inf+0x20 }
      - { series: 'mainstay_rpo_seconds{job="db", instance="a", failure="all_nodes_and_repository"}', values: 1000x7 stale }
      - { series: 'mainstay_rpo_seconds{job="db", instance="b", failure="all_nodes_and_repository"}', values: _x20 1000x20 }
      - { series: 'mainstay_repository_damaged{job="db", instance="a", repository="first"}', values: 1x7 stale }
      - { series: 'mainstay_repository_damaged{job="db", instance="b", repository="first"}', values: _x20 1x20 }
      - { series: 'mainstay_findings{job="db", instance="a", kind="backup_problem"}', values: 1x7 stale }
      - { series: 'mainstay_findings{job="db", instance="b", kind="backup_problem"}', values: _x20 1x20 }
      - { series: 'mainstay_findings{job="db", instance="a", kind="upkeep_failing"}', values: 1x7 stale }
      - { series: 'mainstay_findings{job="db", instance="b", kind="upkeep_failing"}', values: _x20 1x20 }
      - { series: 'mainstay_backup_age_seconds{job="db", instance="a"}', values: 200000x7 stale }
      - { series: 'mainstay_backup_age_seconds{job="db", instance="b"}', values: _x20 200000x20 }
      - { series: 'mainstay_predicted_rto_seconds{job="db", instance="a"}', values: 90x7 stale }
      - { series: 'mainstay_predicted_rto_seconds{job="db", instance="b"}', values: _x20 90x20 }
      - { series: 'mainstay_test_restore_ok{job="db", instance="a"}', values: 0x7 stale }
      - { series: 'mainstay_test_restore_ok{job="db", instance="b"}', values: _x20 0x20 }
      - { series: 'mainstay_test_restore_time_seconds{job="db", instance="a"}', values: -200000x7 stale }
      - { series: 'mainstay_test_restore_time_seconds{job="db", instance="b"}', values: _x20 -200000x20 }
      - { series: 'mainstay_repository_loss_timestamp_seconds{job="db", instance="a", repository="copy"}', values: 0x7 stale }
      - { series: 'mainstay_role{job="other", instance="a", role="primary"}', values: 1x7 stale }
      - { series: 'mainstay_role{job="other", instance="b", role="primary"}', values: _x10 1x30 }
      - { series: 'mainstay_findings{job="other", instance="a", kind="writes_blocked"}', values: 1x7 stale }
      - { series: 'mainstay_findings{job="other", instance="b", kind="writes_blocked"}', values: _x10 1x30 }
      - { series: 'mainstay_tolerated_failures{job="other", instance="a"}', values: 1x7 stale }
      - { series: 'mainstay_tolerated_failures{job="other", instance="b"}', values: _x10 1x30 }
      - { series: 'mainstay_survives_zone_loss{job="other", instance="a"}', values: 0x7 stale }
      - { series: 'mainstay_survives_zone_loss{job="other", instance="b"}', values: _x10 0x30 }
      - { series: 'mainstay_archive_failing{job="other", instance="a"}', values: 1x7 stale }
      - { series: 'mainstay_archive_failing{job="other", instance="b"}', values: _x10 1x30 }
      - { series: 'mainstay_archive_lag_seconds{job="other", instance="a"}', values: 100+15x7 stale }
      - { series: 'mainstay_archive_lag_seconds{job="other", instance="b"}', values: _x20 400+15x20 }
    promql_expr_test:
      # The value of ALERTS_FOR_STATE is the time at which the wait has begun.
      - expr: count by (alertname) (ALERTS_FOR_STATE == 0)
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="MainstayWritesBlocked"}', value: 1 }
          - { labels: '{alertname="MainstaySurvivesNoFailure"}', value: 1 }
          - { labels: '{alertname="MainstayZoneCritical"}', value: 1 }
          - { labels: '{alertname="MainstayNodeLost"}', value: 1 }
          - { labels: '{alertname="MainstayReplicaLagging"}', value: 1 }
          - { labels: '{alertname="MainstayLinkDown"}', value: 1 }
          - { labels: '{alertname="MainstayLinkBehind"}', value: 1 }
          - { labels: '{alertname="MainstayLinkClocksDiffer"}', value: 1 }
          - { labels: '{alertname="MainstayDegraded"}', value: 1 }
          - { labels: '{alertname="MainstayArchiveBehind"}', value: 1 }
          - { labels: '{alertname="MainstayRpoAtRisk"}', value: 1 }
          - { labels: '{alertname="MainstayRpoViolated"}', value: 1 }
          - { labels: '{alertname="MainstayArchiveGapAhead"}', value: 1 }
          - { labels: '{alertname="MainstayNothingToRestore"}', value: 1 }
          - { labels: '{alertname="MainstayArchiveDiverged"}', value: 1 }
          - { labels: '{alertname="MainstayRepositoryDamaged"}', value: 1 }
          - { labels: '{alertname="MainstayRepositoryLosesObjects"}', value: 1 }
          - { labels: '{alertname="MainstayCopyBehind"}', value: 1 }
          - { labels: '{alertname="MainstayBackupProblem"}', value: 1 }
          - { labels: '{alertname="MainstayUpkeepFailing"}', value: 1 }
          - { labels: '{alertname="MainstayBackupTooOld"}', value: 1 }
          - { labels: '{alertname="MainstayRtoAtRisk"}', value: 1 }
          - { labels: '{alertname="MainstayRtoViolated"}', value: 1 }
          - { labels: '{alertname="MainstayTestRestoreFailed"}', value: 1 }
          - { labels: '{alertname="MainstayTestRestoreTooOld"}', value: 1 }
          - { labels: '{alertname="MainstayClocksDiffer"}', value: 1 }
          - { labels: '{alertname="MainstayTimeDiffers"}', value: 1 }

  - name: What a new primary reports replaces what the old one has reported
    interval: 15s
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x7 stale }
      - { series: 'mainstay_role{job="db", instance="b", role="primary"}', values: 0x9 1x30 }
      - { series: 'mainstay_replica_connected{job="db", instance="a", node="2"}', values: 1x3 0x3 stale }
      - { series: 'mainstay_findings{job="db", instance="a", kind="writes_blocked"}', values: _x7 1 stale }
      - { series: 'mainstay_repository_damaged{job="db", instance="a", repository="first"}', values: 1x7 stale }
      - { series: 'mainstay_repository_damaged{job="db", instance="b", repository="first"}', values: _x10 0x30 }
      - { series: 'mainstay_test_restore_ok{job="db", instance="a"}', values: 0x7 stale }
      - { series: 'mainstay_test_restore_ok{job="db", instance="b"}', values: _x10 1x30 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 2m30s }

  - name: With an RPO of a minute, a hung bucket warns before the RPO is missed, and pages within 30 s after
    # The oldest write that is not archived is from second 7, or in "late" from second 1. Each scrape comes just after an
    # evaluation. In "failover", no primary reports the lag after second 31.
    interval: 1s
    input_series:
      - { series: 'mainstay_rpo_objective_seconds{job="hung", instance="a"}', values: 60x120 }
      - { series: 'mainstay_archive_lag_seconds{job="hung", instance="a"}', values: _ 0 _x14 9 _x14 24 _x14 39 _x14 54 _x14 69 _x14 84 }
      - { series: 'mainstay_rpo_objective_seconds{job="late", instance="a"}', values: 60x120 }
      - { series: 'mainstay_archive_lag_seconds{job="late", instance="a"}', values: _ 0 _x14 15 _x14 30 _x14 45 _x14 60 _x14 75 _x14 90 }
      - { series: 'mainstay_rpo_objective_seconds{job="failover", instance="a"}', values: 60x45 stale }
      - { series: 'mainstay_archive_failing{job="failover", instance="a"}', values: _ 0 _x14 0 _x14 0 _x14 stale }
      - { series: 'mainstay_archive_lag_seconds{job="failover", instance="a"}', values: _ 0 _x14 9 _x14 24 _x14 stale }
      - { series: 'mainstay_rpo_objective_seconds{job="failover", instance="b"}', values: _x61 60x60 }
      - { series: 'mainstay_archive_failing{job="failover", instance="b"}', values: _x61 0 _x14 0 _x14 0 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="MainstayRpoAtRisk", alertstate="firing"})
        eval_time: 60s
        exp_samples:
          - { labels: '{job="hung"}', value: 1 }
          - { labels: '{job="late"}', value: 1 }
          - { labels: '{job="failover"}', value: 1 }
      - expr: count by (job) (ALERTS{alertname="MainstayRpoViolated", alertstate="firing"})
        eval_time: 60s
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="MainstayRpoViolated", alertstate="firing"})
        eval_time: 90s
        exp_samples:
          - { labels: '{job="hung"}', value: 1 }
          - { labels: '{job="late"}', value: 1 }
          - { labels: '{job="failover"}', value: 1 }

  - name: A slow upload, a failover with a healthy archive and the loss of all nodes cause no alert about the RPO
    interval: 15s
    input_series:
      - { series: 'mainstay_rpo_objective_seconds{job="slow", instance="a"}', values: 60x20 }
      - { series: 'mainstay_archive_failing{job="slow", instance="a"}', values: 0x20 }
      - { series: 'mainstay_archive_lag_seconds{job="slow", instance="a"}', values: 1x4 5 20 1x14 }
      # The new primary is scraped two rounds after the old one.
      - { series: 'mainstay_rpo_objective_seconds{job="strict", instance="a"}', values: 10x7 stale }
      - { series: 'mainstay_rpo_objective_seconds{job="strict", instance="b"}', values: _x10 10x10 }
      - { series: 'mainstay_archive_failing{job="strict", instance="a"}', values: 0x7 stale }
      - { series: 'mainstay_archive_failing{job="strict", instance="b"}', values: _x10 0x10 }
      - { series: 'mainstay_archive_lag_seconds{job="strict", instance="a"}', values: 1x7 stale }
      - { series: 'mainstay_archive_lag_seconds{job="strict", instance="b"}', values: _x10 1x10 }
      # The first request of the new primary fails, so it reports the age of its whole log.
      - { series: 'mainstay_rpo_objective_seconds{job="unsure", instance="a"}', values: 60x7 stale }
      - { series: 'mainstay_rpo_objective_seconds{job="unsure", instance="b"}', values: _x8 60x12 }
      - { series: 'mainstay_archive_lag_seconds{job="unsure", instance="a"}', values: 1x7 stale }
      - { series: 'mainstay_archive_lag_seconds{job="unsure", instance="b"}', values: _x8 9000 1x11 }
      - { series: 'mainstay_rpo_objective_seconds{job="dead", instance="a"}', values: 10x7 stale }
      - { series: 'mainstay_archive_failing{job="dead", instance="a"}', values: 0x7 stale }
      - { series: 'mainstay_archive_lag_seconds{job="dead", instance="a"}', values: 1x7 stale }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertname=~"MainstayRpo.*"}[5m])', eval_time: 5m }
