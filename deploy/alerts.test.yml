# Tests of the alert rules: promtool test rules deploy/alerts.test.yml
# Each test checks exactly which alerts fire, so it also checks that the others do not.

rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - name: A healthy cluster, a failover, a short absence of a node and an idle night cause no alert
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x60 0x180 }
      - { series: 'mainstay_role{job="db", instance="b", role="primary"}', values: 0x60 1x180 }
      - { series: 'mainstay_tolerated_failures{job="db", instance="b"}', values: 1x100 0x10 1x130 }
      - { series: 'mainstay_cluster_members{job="db", instance="b"}', values: 3x240 }
      - { series: 'mainstay_replica_connected{job="db", instance="b", node="1"}', values: 1x100 0x0 1x140 }
      - { series: 'mainstay_replica_lag_seconds{job="db", instance="b", node="1"}', values: 0x100 90x3 0x140 }
      - { series: 'mainstay_degraded{job="db", instance="b"}', values: 0x100 1x3 0x140 }
      - { series: 'mainstay_has_trouble{job="db", instance="a"}', values: 0x100 1x3 0x140 }
      - { series: 'mainstay_archive_lag_seconds{job="db", instance="b"}', values: 1x120 9x1 0x120 }
      - { series: 'mainstay_archive_pending_log_bytes{job="db", instance="b"}', values: 0x240 }
      - { series: 'mainstay_archive_pending_log_max_bytes{job="db", instance="b"}', values: 0x240 }
      - { series: 'mainstay_rpo_seconds{job="db", instance="b", failure="all_nodes"}', values: 1x240 }
      - { series: 'mainstay_backup_age_seconds{job="db", instance="b"}', values: 80000x240 }
      - { series: 'mainstay_rpo_objective_seconds{job="db", instance="b"}', values: 30x240 }
      - { series: 'mainstay_predicted_rto_seconds{job="db", instance="b"}', values: 600x100 900x10 600x130 }
      - { series: 'mainstay_rto_objective_seconds{job="db", instance="b"}', values: 1000x240 }
      - { series: 'mainstay_test_restore_ok{job="db", instance="b"}', values: 1x240 }
      - { series: 'mainstay_test_restore_time_seconds{job="db", instance="b"}', values: -80000x240 }
      - { series: 'mainstay_disk_free_bytes{job="db", instance="a"}', values: 60-0.01x240 }
      - { series: 'mainstay_disk_size_bytes{job="db", instance="a"}', values: 100x240 }
      - { series: 'mainstay_writes_refused{job="db", instance="a"}', values: 0x240 }
      - { series: 'mainstay_damaged_files{job="db", instance="a"}', values: 0x100 1x10 0x130 }
      - { series: 'mainstay_certificate_expiry_timestamp_seconds{job="db", instance="a"}', values: 2000000x240 }
      - { series: 'mainstay_requests_total{job="db", operation="write", result="ok"}', values: 0+1000x240 }
      - { series: 'mainstay_requests_total{job="db", operation="write", result="CONDITION_FAILED"}', values: 0+900x240 }
      - { series: 'mainstay_requests_total{job="db", operation="write", result="OVERLOADED"}', values: 0+1x240 }
      - { series: 'mainstay_requests_total{job="db", operation="write", result="NOT_PRIMARY"}', values: 0+500x240 }
      - { series: 'mainstay_request_duration_seconds_bucket{job="db", operation="write", le="0.01"}', values: 0+1000x240 }
      - { series: 'mainstay_request_duration_seconds_bucket{job="db", operation="write", le="+Inf"}', values: 0+1000x240 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[4h])', eval_time: 4h }

  - name: Small clusters, mode async and clusters without a repository cause no alert by themselves
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="one", instance="a", role="primary"}', values: 1x60 }
      - { series: 'mainstay_tolerated_failures{job="one", instance="a"}', values: 0x60 }
      - { series: 'mainstay_cluster_members{job="one", instance="a"}', values: 1x60 }
      - { series: 'mainstay_rpo_seconds{job="one", instance="a", failure="all_nodes"}', values: Inf+0x60 }
      - { series: 'mainstay_tolerated_failures{job="async", instance="b"}', values: 0x60 }
      - { series: 'mainstay_cluster_members{job="async", instance="b"}', values: 3x60 }
      - { series: 'mainstay_commit_mode_info{job="async", instance="b", mode="async"}', values: 1x60 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[1h])', eval_time: 1h }

  - name: No node answers
    interval: 1m
    input_series: []
    alert_rule_test:
      - alertname: MainstayNoPrimary
        eval_time: 1m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations:
              summary: The cluster has no primary
              description: No node of Mainstay is the primary, so all writes and most reads wait.
              runbook: mainstay runbook no-primary

  - name: A cluster without a primary, beside a healthy one
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 0x10 }
      - { series: 'mainstay_role{job="db", instance="a", role="standby"}', values: 0x10 }
      - { series: 'mainstay_role{job="other", instance="b", role="primary"}', values: 1x10 }
    promql_expr_test:
      - expr: 'ALERTS{alertstate="firing"}'
        eval_time: 5m
        exp_samples:
          - { labels: 'ALERTS{alertname="MainstayNoPrimary", alertstate="firing", job="db", severity="critical"}', value: 1 }

  - name: All nodes die, beside another cluster, a standby in the same job and one in its own
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x10 stale }
      - { series: 'mainstay_role{job="other", instance="b", role="primary"}', values: 1x60 }
      - { series: 'mainstay_role{job="db", instance="c", role="primary"}', values: 0x60 }
      - { series: 'mainstay_role{job="db", instance="c", role="standby"}', values: 1x60 }
      - { series: 'mainstay_standby_lag_seconds{job="db", instance="c"}', values: 1x60 }
      - { series: 'mainstay_role{job="far", instance="d", role="primary"}', values: 0x60 }
      - { series: 'mainstay_role{job="far", instance="d", role="standby"}', values: 1x60 }
      - { series: 'mainstay_standby_lag_seconds{job="far", instance="d"}', values: 1x60 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 10m }
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="MainstayNoPrimary", job="db"}', value: 1 }

  - name: Standbys fall behind, die, never catch up, follow an archive that has ended, or are promoted
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="far", instance="slow", role="standby"}', values: 1x30 }
      - { series: 'mainstay_standby_lag_seconds{job="far", instance="slow"}', values: 1+30x30 }
      - { series: 'mainstay_role{job="far", instance="dead", role="standby"}', values: 1x10 stale }
      - { series: 'mainstay_standby_lag_seconds{job="far", instance="dead"}', values: 1x10 stale }
      - { series: 'mainstay_role{job="far", instance="new", role="standby"}', values: 1x30 }
      - { series: 'mainstay_role{job="far", instance="left", role="standby"}', values: 1x30 }
      - { series: 'mainstay_standby_lag_seconds{job="far", instance="left"}', values: 1x30 }
      - { series: 'mainstay_findings{job="far", instance="left", kind="archive_ended", level="warning"}', values: 1x30 }
      - { series: 'mainstay_role{job="far", instance="promoted", role="standby"}', values: 1x10 0x20 }
      - { series: 'mainstay_role{job="far", instance="promoted", role="primary"}', values: 0x10 1x20 }
      - { series: 'mainstay_standby_lag_seconds{job="far", instance="promoted"}', values: 1x10 stale }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="MainstayStandbyBehind", instance="slow"}', value: 1 }
          - { labels: '{alertname="MainstayStandbyBehind", instance="dead"}', value: 1 }
          - { labels: '{alertname="MainstayStandbyBehind", instance="new"}', value: 1 }
          - { labels: '{alertname="MainstayStandbyBehind", instance="left"}', value: 1 }

  - name: Links are healthy, down, behind, unconfirmed, have a wrong clock, or have conflicts
    interval: 1m
    input_series:
      - { series: 'mainstay_link_rpo_objective_seconds{job="eu", instance="a"}', values: 60x30 }
      - { series: 'mainstay_link_up{job="eu", instance="a", link="good"}', values: 1x30 }
      - { series: 'mainstay_link_rpo_seconds{job="eu", instance="a", link="good"}', values: 1x30 }
      - { series: 'mainstay_link_clock_difference_seconds{job="eu", instance="a", link="good"}', values: 4x30 }
      - { series: 'mainstay_link_copied_total{job="eu", instance="a", link="good"}', values: 0+1000x30 }
      - { series: 'mainstay_link_conflicts_total{job="eu", instance="a", link="good"}', values: 0+9x30 }
      - { series: 'mainstay_link_up{job="eu", instance="a", link="down"}', values: 0x30 }
      - { series: 'mainstay_link_rpo_seconds{job="eu", instance="a", link="down"}', values: 0x30 }
      - { series: 'mainstay_link_up{job="eu", instance="a", link="slow"}', values: 1x30 }
      - { series: 'mainstay_link_rpo_seconds{job="eu", instance="a", link="slow"}', values: 1+30x30 }
      - { series: 'mainstay_link_up{job="eu", instance="a", link="silent"}', values: 1x30 }
      - { series: 'mainstay_link_clock_difference_seconds{job="eu", instance="a", link="early"}', values: 6x30 }
      - { series: 'mainstay_link_copied_total{job="eu", instance="a", link="busy"}', values: 0+1000x30 }
      - { series: 'mainstay_link_conflicts_total{job="eu", instance="a", link="busy"}', values: 0+11x30 }
    promql_expr_test:
      - expr: count by (alertname, link) (ALERTS{alertstate="firing", link!=""})
        eval_time: 30m
        exp_samples:
          - { labels: '{alertname="MainstayLinkDown", link="down"}', value: 1 }
          - { labels: '{alertname="MainstayLinkBehind", link="slow"}', value: 1 }
          - { labels: '{alertname="MainstayLinkBehind", link="silent"}', value: 1 }
          - { labels: '{alertname="MainstayLinkClocksDiffer", link="early"}', value: 1 }
          - { labels: '{alertname="MainstayLinkConflicts", link="busy"}', value: 1 }

  - name: A lost region returns after its standby was promoted, beside a healthy cluster
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x20 }
      - { series: 'mainstay_other_cluster{job="db", instance="a"}', values: 0x10 1x10 }
      - { series: 'mainstay_other_cluster{job="db", instance="b"}', values: 0x10 1x10 }
      - { series: 'mainstay_role{job="other", instance="c", role="primary"}', values: 1x20 }
      - { series: 'mainstay_other_cluster{job="other", instance="c"}', values: 0x20 }
    alert_rule_test:
      - alertname: MainstayTwoClusters
        eval_time: 10m
        exp_alerts: []
      - alertname: MainstayTwoClusters
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: db }
            exp_annotations:
              summary: Two clusters continue the same data
              description: A second cluster continues the data of db. Clients may write to both.
              runbook: mainstay runbook two-clusters

  - name: A clock is not synchronized
    interval: 1m
    input_series:
      - { series: 'mainstay_clock_difference_seconds{job="db", instance="a"}', values: 0.01x10 90x20 }
    alert_rule_test:
      - alertname: MainstayClocksDiffer
        eval_time: 10m
        exp_alerts: []
      - alertname: MainstayClocksDiffer
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: db }
            exp_annotations:
              summary: The clocks of the nodes differ
              description: The clocks of two nodes of db differ by 1m 30s.
              runbook: mainstay runbook clocks-differ

  - name: A cluster has started with a wrong time, a disk was rolled back, and a replica lacks the key
    interval: 1m
    input_series:
      - { series: 'mainstay_time_offset_seconds{job="late", instance="a"}', values: -3600x40 }
      - { series: 'mainstay_time_offset_seconds{job="right", instance="b"}', values: 0.2x40 }
      - { series: 'mainstay_archive_diverged{job="old", instance="c"}', values: 1x40 }
      - { series: 'mainstay_backup_problem{job="keyless", instance="d"}', values: 1x40 }
      - { series: 'mainstay_findings{job="rotated", instance="h", kind="backup_problem"}', values: 1x40 }
      - { series: 'mainstay_backup_problem{job="restarted", instance="e"}', values: 0x30 1x10 }
      - { series: 'mainstay_findings{job="locked", instance="f", kind="upkeep_failing"}', values: 1x130 }
      - { series: 'mainstay_findings{job="merged", instance="g", kind="upkeep_failing"}', values: 0x60 1x70 }
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertstate="firing", alertname="MainstayUpkeepFailing"})
        eval_time: 130m
        exp_samples:
          - { labels: '{job="locked"}', value: 1 }
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname=~".*(TimeDiffers|Diverged|BackupProblem)"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="MainstayTimeDiffers", job="late"}', value: 1 }
          - { labels: '{alertname="MainstayArchiveDiverged", job="old"}', value: 1 }
          - { labels: '{alertname="MainstayBackupProblem", job="keyless"}', value: 1 }
          - { labels: '{alertname="MainstayBackupProblem", job="rotated"}', value: 1 }

  - name: A repository loses objects, and a copy falls behind
    interval: 1m
    input_series:
      - { series: 'mainstay_repository_damaged{job="frozen", instance="a", repository="first"}', values: 1x40 }
      - { series: 'mainstay_repository_loss_timestamp_seconds{job="frozen", instance="a", repository="first"}', values: 60x40 }
      - { series: 'mainstay_repository_damaged{job="repaired", instance="b", repository="copy"}', values: 0x40 }
      - { series: 'mainstay_repository_loss_timestamp_seconds{job="repaired", instance="b", repository="copy"}', values: 60x40 }
      - { series: 'mainstay_rpo_seconds{job="slow", instance="c", failure="all_nodes_and_repository"}', values: 0+60x40 }
      - { series: 'mainstay_rpo_seconds{job="current", instance="d", failure="all_nodes_and_repository"}', values: 2x40 }
      - { series: 'mainstay_copy_failing{job="denied", instance="e"}', values: 1x40 }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", alertname=~"Mainstay(Repository|Copy).*"})
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="MainstayRepositoryDamaged", job="frozen"}', value: 1 }
          - { labels: '{alertname="MainstayRepositoryLosesObjects", job="repaired"}', value: 1 }
          - { labels: '{alertname="MainstayCopyBehind", job="slow"}', value: 1 }
          - { labels: '{alertname="MainstayCopyBehind", job="denied"}', value: 1 }

  - name: A node is lost for good
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x60 }
      - { series: 'mainstay_tolerated_failures{job="db", instance="a"}', values: 0x60 }
      - { series: 'mainstay_cluster_members{job="db", instance="a"}', values: 3x60 }
      - { series: 'mainstay_commit_mode_info{job="db", instance="a", mode="quorum"}', values: 1x60 }
      - { series: 'mainstay_replica_connected{job="db", instance="a", node="3"}', values: 0x60 }
      - { series: 'mainstay_replica_lag_seconds{job="db", instance="a", node="3"}', values: 900x60 }
      - { series: 'mainstay_degraded{job="db", instance="a"}', values: 1x60 }
    promql_expr_test:
      - &firing
        expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="MainstayNodeLost"}', value: 1 }
          - { labels: '{alertname="MainstayDegraded"}', value: 1 }
      - <<: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MainstayNodeLost"}', value: 1 }
          - { labels: '{alertname="MainstayDegraded"}', value: 1 }
          - { labels: '{alertname="MainstaySurvivesNoFailure"}', value: 1 }

  - name: Two of three nodes share a zone
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x60 }
      - { series: 'mainstay_tolerated_failures{job="db", instance="a"}', values: 1x60 }
      - { series: 'mainstay_survives_zone_loss{job="db", instance="a"}', values: 1x5 0x5 1x10 0x40 }
    promql_expr_test:
      - { expr: 'count_over_time(ALERTS{alertstate="firing"}[30m])', eval_time: 30m }
      - <<: *firing
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="MainstayZoneCritical"}', value: 1 }

  - name: Two of three nodes share a zone in mode async with a bound
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x60 }
      - { series: 'mainstay_tolerated_failures{job="db", instance="a"}', values: 0x60 }
      - { series: 'mainstay_tolerated_failures_with_loss{job="db", instance="a"}', values: 1x60 }
      - { series: 'mainstay_survives_zone_loss{job="db", instance="a"}', values: 0x60 }
    promql_expr_test:
      - <<: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MainstayZoneCritical"}', value: 1 }

  - name: A cluster in mode async can no longer fail over by itself
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x60 }
      - { series: 'mainstay_tolerated_failures{job="db", instance="a"}', values: 0x60 }
      - { series: 'mainstay_tolerated_failures_with_loss{job="db", instance="a"}', values: 1x30 0x30 }
      - { series: 'mainstay_cluster_members{job="db", instance="a"}', values: 3x60 }
      - { series: 'mainstay_commit_mode_info{job="db", instance="a", mode="async"}', values: 1x60 }
    promql_expr_test:
      - { <<: *firing, eval_time: 25m, exp_samples: [] }
      - <<: *firing
        eval_time: 50m
        exp_samples:
          - { labels: '{alertname="MainstaySurvivesNoFailure"}', value: 1 }

  - name: The bucket cannot be reached, and then has disappeared
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x60 }
      - { series: 'mainstay_archive_lag_seconds{job="db", instance="a"}', values: 0+60x60 }
      - { series: 'mainstay_archive_pending_log_bytes{job="db", instance="a"}', values: 0+20000000x60 }
      - { series: 'mainstay_archive_pending_log_max_bytes{job="db", instance="a"}', values: 1000000000x60 }
      - { series: 'mainstay_rpo_seconds{job="db", instance="a", failure="all_nodes"}', values: 0+60x29 Inf+0x30 }
      - { series: 'mainstay_backup_age_seconds{job="db", instance="a"}', values: 200000x70 }
    alert_rule_test:
      - alertname: MainstayArchiveBehind
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: db }
            exp_annotations:
              summary: The archive is behind
              description: The loss of all nodes would cost the last 10m 0s of writes.
              runbook: mainstay runbook archive-behind
      - alertname: MainstayArchiveGapAhead
        eval_time: 40m
        exp_alerts:
          - exp_labels: { severity: critical, job: db }
            exp_annotations:
              summary: The archive will soon have a gap
              description: >-
                The primary of db has room for 190.7MiB more of log that is not archived. Then it deletes that log, and no restore
                can reach the time in between.
              runbook: mainstay runbook archive-behind
    promql_expr_test:
      - <<: *firing
        eval_time: 28m
        exp_samples:
          - { labels: '{alertname="MainstayArchiveBehind"}', value: 1 }
          - { labels: '{alertname="MainstayArchiveGapAhead"}', value: 1 }
      - <<: *firing
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="MainstayArchiveBehind"}', value: 1 }
          - { labels: '{alertname="MainstayArchiveGapAhead"}', value: 1 }
          - { labels: '{alertname="MainstayNothingToRestore"}', value: 1 }
          - { labels: '{alertname="MainstayBackupTooOld"}', value: 1 }

  - name: The objectives are at risk, and test restores failed and then stopped
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x120 }
      - { series: 'mainstay_archive_lag_seconds{job="db", instance="a"}', values: 90x120 }
      - { series: 'mainstay_rpo_objective_seconds{job="db", instance="a"}', values: 120x120 }
      - { series: 'mainstay_predicted_rto_seconds{job="db", instance="a"}', values: 900x120 }
      - { series: 'mainstay_rto_objective_seconds{job="db", instance="a"}', values: 1000x120 }
      - { series: 'mainstay_test_restore_ok{job="db", instance="a"}', values: 0x120 }
      - { series: 'mainstay_test_restore_time_seconds{job="db", instance="a"}', values: -172800x120 }
    alert_rule_test:
      - alertname: MainstayRpoAtRisk
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: db }
            exp_annotations:
              summary: The objective recovery.rpo is violated, or nearly
              description: >-
                The archive is behind by 75% of what recovery.rpo allows. The loss of all nodes would cost these writes.
              runbook: mainstay runbook archive-behind
      - alertname: MainstayRtoAtRisk
        eval_time: 50m
        exp_alerts:
          - exp_labels: { severity: warning, job: db }
            exp_annotations:
              summary: The objective recovery.rto is violated, or nearly
              description: After the loss of all nodes, cluster db would need 90% of the time that recovery.rto allows to commit a write again.
              runbook: mainstay runbook restore-too-slow
    promql_expr_test:
      - <<: *firing
        eval_time: 50m
        exp_samples:
          - { labels: '{alertname="MainstayRpoAtRisk"}', value: 1 }
          - { labels: '{alertname="MainstayRtoAtRisk"}', value: 1 }
          - { labels: '{alertname="MainstayTestRestoreFailed"}', value: 1 }
      - <<: *firing
        eval_time: 70m
        exp_samples:
          - { labels: '{alertname="MainstayRpoAtRisk"}', value: 1 }
          - { labels: '{alertname="MainstayRtoAtRisk"}', value: 1 }
          - { labels: '{alertname="MainstayTestRestoreFailed"}', value: 1 }
          - { labels: '{alertname="MainstayTestRestoreTooOld"}', value: 1 }

  - name: Violated objectives page
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x60 }
      - { series: 'mainstay_archive_lag_seconds{job="db", instance="a"}', values: 1 20+60x60 }
      - { series: 'mainstay_rpo_objective_seconds{job="db", instance="a"}', values: 10x60 }
      - { series: 'mainstay_predicted_rto_seconds{job="db", instance="a"}', values: 1200x60 }
      - { series: 'mainstay_rto_objective_seconds{job="db", instance="a"}', values: 1000x60 }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="MainstayRpoViolated"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="MainstayRpoViolated"}', value: 1 }
          - { labels: '{alertname="MainstayRtoViolated"}', value: 1 }

  - name: A disk fills up within hours
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x300 }
      - { series: 'mainstay_disk_free_bytes{job="db", instance="a"}', values: 35-0.1x300 }
      - { series: 'mainstay_disk_size_bytes{job="db", instance="a"}', values: 100x300 }
      - { series: 'mainstay_writes_refused{job="db", instance="a"}', values: 0x200 1x100 }
      - { series: 'mainstay_has_trouble{job="db", instance="a"}', values: 0x200 1x100 }
    promql_expr_test:
      - <<: *firing
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="MainstayDiskFilling"}', value: 1 }
      - <<: *firing
        eval_time: 290m
        exp_samples:
          - { labels: '{alertname="MainstayDiskFilling"}', value: 1 }
          - { labels: '{alertname="MainstayWritesRefused"}', value: 1 }

  - name: Other problems of nodes
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x60 }
      - { series: 'mainstay_replica_connected{job="db", instance="a", node="2"}', values: 1x60 }
      - { series: 'mainstay_replica_lag_seconds{job="db", instance="a", node="2"}', values: 45x60 }
      - { series: 'mainstay_has_trouble{job="db", instance="b"}', values: 1x60 }
      - { series: 'mainstay_damaged_files{job="db", instance="b"}', values: 0x60 }
      - { series: 'mainstay_damaged_files{job="db", instance="c"}', values: 2x60 }
      - { series: 'mainstay_has_trouble{job="db", instance="c"}', values: 1x60 }
      - { series: 'mainstay_certificate_expiry_timestamp_seconds{job="db", instance="c"}', values: 1000000x60 }
    promql_expr_test:
      - <<: *firing
        eval_time: 50m
        exp_samples:
          - { labels: '{alertname="MainstayReplicaLagging"}', value: 1 }
          - { labels: '{alertname="MainstayNodeInTrouble"}', value: 1 }
          - { labels: '{alertname="MainstayDataDamaged"}', value: 1 }
          - { labels: '{alertname="MainstayCertificateExpiring"}', value: 1 }

  - name: Requests are slow and fail
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x30 }
      - { series: 'mainstay_requests_total{job="db", operation="write", result="ok"}', values: 0+1000x30 }
      - { series: 'mainstay_requests_total{job="db", operation="get", result="NOT_FETCHED"}', values: 0+100x30 }
      - { series: 'mainstay_requests_total{job="db", operation="write", result="NOT_PRIMARY"}', values: 0+500x30 }
      - { series: 'mainstay_request_duration_seconds_bucket{job="db", operation="write", le="0.5"}', values: 0+900x30 }
      - { series: 'mainstay_request_duration_seconds_bucket{job="db", operation="write", le="1"}', values: 0+1000x30 }
      - { series: 'mainstay_request_duration_seconds_bucket{job="db", operation="write", le="+Inf"}', values: 0+1000x30 }
    alert_rule_test:
      - alertname: MainstayRequestsFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning, job: db }
            exp_annotations:
              summary: Requests fail
              description: 9.091% of the requests fail because of the cluster.
              runbook: mainstay runbook requests-failing
    promql_expr_test:
      - <<: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="MainstayRequestsFailing"}', value: 1 }
          - { labels: '{alertname="MainstayWritesSlow"}', value: 1 }

  - name: The primary has too few copies to commit
    interval: 1m
    input_series:
      - { series: 'mainstay_role{job="db", instance="a", role="primary"}', values: 1x60 }
      - { series: 'mainstay_degraded{job="db", instance="a"}', values: 1x60 }
      - { series: 'mainstay_findings{job="db", instance="a", kind="writes_blocked", level="warning"}', values: 1x60 }
    promql_expr_test:
      - <<: *firing
        exp_samples:
          - { labels: '{alertname="MainstayWritesBlocked"}', value: 1 }
