# Alert rules for Prometheus. `mainstay generate alerts` prints those of the installed version.
#
# critical: act now; clients are affected, an objective is violated, or one more failure loses service or data.
# warning:  act within a day.
#
# Each cluster needs a scrape job of its own. The annotation `runbook` is the command that prints what to do.
#
# Only the primary has the metrics of the cluster. So that a failover neither ends an alert nor restarts its wait, such a rule drops the
# label `instance`, and uses the last value that any primary has reported: `last_over_time(max by (job) (...)[2m:])`. Two minutes
# cover the time until the new primary is scraped. The range is longer where that node must first ask the repository.

groups:
  - name: mainstay
    rules:
      - alert: MainstayNoPrimary
        # Dead nodes have no metrics, so the first part remembers for a day which jobs had a primary. The second one finds
        # nodes that answer and wait for a primary, unlike a standby. The third one finds that nothing is collected at all.
        expr: >-
          (max by (job) (max_over_time(mainstay_role{role="primary"}[1d])) == 1
          or max by (job) (mainstay_role{role="standby"} == 0)
          or absent_over_time(mainstay_role[1d]))
          unless on (job) (mainstay_role{role="primary"} == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster has no primary
          description: No node of {{ or $labels.job "Mainstay" }} is the primary, so all writes and most reads wait.
          runbook: mainstay runbook no-primary

      - alert: MainstayWritesBlocked
        # A primary without the finding counts as 0.
        expr: >-
          last_over_time(max by (job) (
          mainstay_findings{kind="writes_blocked"} or 0 * (mainstay_role{role="primary"} == 1))[2m:]) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Outage: the primary cannot commit writes"
          description: >-
            Too few nodes of {{ or $labels.job "Mainstay" }} can store writes. Bring them back, or continue with fewer copies,
            usually with `mainstay cluster mode sync --min-in-sync N`. `mainstay status` prints the exact command.
          runbook: mainstay runbook writes-blocked

      - alert: MainstayTwoClusters
        expr: max by (job) (mainstay_other_cluster) == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Two clusters continue the same data
          description: A second cluster continues the data of {{ or $labels.job "Mainstay" }}. Clients may write to both.
          runbook: mainstay runbook two-clusters

      - alert: MainstaySurvivesNoFailure
        # A cluster of one or two nodes never survives a failure, and in mode async none is without loss.
        expr: >-
          last_over_time(min by (job) (
          (mainstay_tolerated_failures_with_loss
          or (mainstay_tolerated_failures unless on (job, instance) mainstay_commit_mode_info{mode="async"}))
          and mainstay_cluster_members > 2)[2m:]) == 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: The next failure of a node stops the cluster
          description: Cluster {{ $labels.job }} has had too few up-to-date nodes for 15 minutes to survive a failure.
          runbook: mainstay runbook survives-no-failure

      - alert: MainstayZoneCritical
        # If no node may fail at all, the alert above says so, or the cluster is not meant to survive a failure.
        expr: >-
          last_over_time(min by (job) (
          mainstay_survives_zone_loss and (mainstay_tolerated_failures > 0 or mainstay_tolerated_failures_with_loss > 0))[2m:]) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The loss of one zone stops the cluster
          description: For 15 minutes, too many of the nodes that cluster {{ $labels.job }} needs have shared a zone.
          runbook: mainstay runbook zone-critical

      - alert: MainstayNodeLost
        # An old value counts only while there is no primary, because the node may have returned and become the primary.
        expr: >-
          min by (job, node) (mainstay_replica_connected
          or (last_over_time(mainstay_replica_connected[2m]) unless on (job) mainstay_role{role="primary"} == 1)) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} is not connected
          description: Node {{ $labels.node }} has not been connected to the primary of {{ $labels.job }} for 2 minutes.
          runbook: mainstay runbook node-lost

      - alert: MainstayReplicaLagging
        expr: last_over_time(max by (job, node) (mainstay_replica_lag_seconds and mainstay_replica_connected == 1)[2m:]) > 30
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Node {{ $labels.node }} cannot keep up
          description: Node {{ $labels.node }} is {{ $value | humanizeDuration }} behind the primary of {{ $labels.job }}.
          runbook: mainstay runbook replica-lagging

      - alert: MainstayStandbyBehind
        # Also a standby that is dead or has never caught up, and therefore reports no lag. Not one that was promoted.
        expr: >-
          max by (job, instance) (last_over_time(mainstay_role{role="standby"}[1d])) == 1
          unless on (job, instance) mainstay_standby_lag_seconds <= 60
          or on (job, instance) mainstay_findings{kind="archive_ended"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A standby does not follow the archive
          description: Standby {{ $labels.instance }} is more than a minute behind the cluster, or does not answer.
          runbook: mainstay runbook standby-behind

      - alert: MainstayLinkDown
        expr: last_over_time(max by (job, link) (mainstay_link_up)[2m:]) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A link does not pull
          description: Cluster {{ $labels.job }} cannot read from the linked cluster {{ $labels.link }}.
          runbook: mainstay runbook link-down

      - alert: MainstayLinkBehind
        # Also if it is unknown what the other cluster has.
        expr: >-
          last_over_time(max by (job, link) (
          mainstay_link_rpo_seconds > bool on (job, instance) group_left () mainstay_link_rpo_objective_seconds
          or 0 * mainstay_link_up + 1)[2m:]) == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: A linked cluster lacks more writes than link.rpo allows
          description: If cluster {{ $labels.job }} died now, {{ $labels.link }} could miss more than link.rpo allows.
          runbook: mainstay runbook link-behind

      - alert: MainstayLinkClocksDiffer
        expr: last_over_time(max by (job, link) (mainstay_link_clock_difference_seconds)[2m:]) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clocks of linked clusters differ
          description: The clocks of {{ $labels.job }} and {{ $labels.link }} differ by {{ $value | humanizeDuration }}.
          runbook: mainstay runbook link-clocks-differ

      - alert: MainstayLinkConflicts
        expr: >-
          sum by (job, link) (increase(mainstay_link_conflicts_total[15m]))
          > 0.01 * sum by (job, link) (increase(mainstay_link_copied_total[15m]))
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Linked clusters often write the same keys
          description: More than 1 % of the changes that {{ $labels.job }} pulls from {{ $labels.link }} are conflicts.
          runbook: mainstay runbook link-conflicts

      - alert: MainstayDegraded
        expr: >-
          last_over_time(max by (job) (
          mainstay_degraded unless on (job, instance) mainstay_findings{kind="writes_blocked"})[2m:]) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Writes have fewer copies than intended
          description: Cluster {{ $labels.job }} goes on without a node that does not keep up.
          runbook: mainstay runbook degraded

      - alert: MainstayNodeInTrouble
        # Damaged files and full disks have alerts of their own.
        expr: >-
          mainstay_has_trouble == 1
          unless on (job, instance) (mainstay_damaged_files > 0 or mainstay_writes_refused == 1)
          or on (job, instance) mainstay_findings{kind="unknown"} > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A node cannot do its part
          description: Node {{ $labels.instance }} has reported a problem for 5 minutes; `mainstay status` names it.
          runbook: mainstay runbook node-in-trouble

      # The time before which all writes are archived. A new primary does not know it until the repository answers, and reports
      # nothing or the age of its whole log. So the rule below uses the latest time that any primary has reported.
      - record: mainstay:archived_until:timestamp_seconds
        expr: max by (job) (timestamp(mainstay_archive_lag_seconds) - mainstay_archive_lag_seconds)

      # The lag of the archive. While no primary reports it, it keeps its last value. It grows again from 40 s on, because a healthy
      # failover takes less, including two scrapes. Without any primary, clients cannot write, and MainstayNoPrimary takes over.
      - record: mainstay:archive_lag:seconds
        expr: >-
          max by (job) (timestamp(mainstay_archive_lag_seconds)) - max_over_time(mainstay:archived_until:timestamp_seconds[1d])
          or (time() - max_over_time(mainstay:archived_until:timestamp_seconds[1d]) > 40
          and on (job) last_over_time(mainstay_archive_failing[35s]))
          or min by (job) (last_over_time(mainstay_archive_lag_seconds[2m]))

      - alert: MainstayArchiveBehind
        # With the objective `recovery.rpo`, the next two alerts replace this one.
        expr: mainstay:archive_lag:seconds > 60 unless on (job) last_over_time(mainstay_rpo_objective_seconds[2m])
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: The archive is behind
          description: The loss of all nodes would cost the last {{ $value | humanizeDuration }} of writes.
          runbook: mainstay runbook archive-behind

      - alert: MainstayRpoAtRisk
        # Only clusters with the objective `recovery.rpo` have its metric. The lag is itself a wait, so these two alerts have no `for`.
        # A scrape and an evaluation can each take 15 s longer, which leaves 6 s of an objective of one minute.
        expr: mainstay:archive_lag:seconds / last_over_time(max by (job) (mainstay_rpo_objective_seconds)[2m:]) > 0.4
        labels: { severity: warning }
        annotations:
          summary: The objective recovery.rpo is violated, or nearly
          description: >-
            The archive is behind by {{ $value | humanizePercentage }} of what recovery.rpo allows. The loss of all nodes
            would cost these writes.
          runbook: mainstay runbook archive-behind

      - alert: MainstayRpoViolated
        expr: mainstay:archive_lag:seconds > last_over_time(max by (job) (mainstay_rpo_objective_seconds)[2m:])
        labels: { severity: critical }
        annotations:
          summary: The objective recovery.rpo is violated
          description: The loss of all nodes would cost the last {{ $value | humanizeDuration }} of writes.
          runbook: mainstay runbook archive-behind

      - alert: MainstayArchiveGapAhead
        # Less room is left than is used. A new primary reports 0 bytes until it knows the lag.
        expr: >-
          last_over_time(min by (job) (
          mainstay_archive_pending_log_max_bytes - mainstay_archive_pending_log_bytes and mainstay_archive_lag_seconds)[10m:])
          < last_over_time(max by (job) (
          mainstay_archive_pending_log_bytes and mainstay_archive_pending_log_max_bytes and mainstay_archive_lag_seconds)[10m:])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The archive will soon have a gap
          description: >-
            The primary of {{ $labels.job }} has room for {{ $value | humanize1024 }}B more of log that is not archived. Then it
            deletes that log, and no restore can reach the time in between.
          runbook: mainstay runbook archive-behind

      - alert: MainstayNothingToRestore
        # Clusters without a repository have no archive metrics, so they cause no alert.
        expr: >-
          last_over_time(max by (job) (
          mainstay_rpo_seconds{failure="all_nodes"} and on (job, instance) mainstay_archive_lag_seconds)[10m:]) == Inf
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: There is no usable backup
          description: The repository of {{ $labels.job }} has disappeared or has no base backup.
          runbook: mainstay runbook nothing-to-restore

      - alert: MainstayArchiveDiverged
        expr: last_over_time(max by (job) (mainstay_archive_diverged)[2m:]) == 1
        labels: { severity: critical }
        annotations:
          summary: The archive has writes that the primary lacks
          description: The disk of the primary of {{ $labels.job }} was rolled back, so it archives nothing.
          runbook: mainstay runbook archive-diverged

      - alert: MainstayRepositoryDamaged
        expr: last_over_time(max by (job, repository) (mainstay_repository_damaged)[1h:]) == 1
        labels: { severity: critical }
        annotations:
          summary: The newest write cannot be restored
          description: The {{ $labels.repository }} repository of {{ $labels.job }} lacks objects; `mainstay status` says which.
          runbook: mainstay runbook repository-damaged

      - alert: MainstayRepositoryLosesObjects
        expr: >-
          time() - max by (job, repository) (max_over_time(mainstay_repository_loss_timestamp_seconds[1h])) < 3600
          unless last_over_time(max by (job, repository) (mainstay_repository_damaged)[1h:]) == 1
        labels: { severity: warning }
        annotations:
          summary: A repository has lost objects
          description: Cluster {{ $labels.job }} has repaired the {{ $labels.repository }} repository. Find the cause.
          runbook: mainstay runbook repository-damaged

      - alert: MainstayCopyBehind
        expr: >-
          last_over_time(max by (job) (mainstay_rpo_seconds{failure="all_nodes_and_repository"})[10m:]) > 900
          or last_over_time(max by (job) (mainstay_copy_failing)[2m:]) == 1
          or last_over_time(min by (job) (mainstay_copy_test_restore_ok)[1h:]) == 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: The copy of the repository is behind or unusable
          description: "`mainstay status` says what a restore from the copy of {{ $labels.job }} would lose."
          runbook: mainstay runbook copy-behind

      - alert: MainstayBackupProblem
        # The first part is about the settings of a replica. A new primary needs a moment to find the other problems again.
        expr: >-
          mainstay_backup_problem == 1
          or max_over_time(max by (job) (
          mainstay_findings{kind="backup_problem"} unless on (job, instance) mainstay_backup_problem == 1)[10m:]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: A failover or a restart would endanger the backups
          description: A setting, a key or a mount of {{ or $labels.instance $labels.job }} is wrong; `mainstay status` says which.
          runbook: mainstay runbook backup-problem

      - alert: MainstayUpkeepFailing
        # A new primary has the finding only when the work has failed there, too.
        expr: max by (job) (max_over_time(mainstay_findings{kind="upkeep_failing"}[30m])) > 0
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: Background work for the backups keeps failing
          description: A base backup, a prune or a merge of {{ $labels.job }} keeps failing; `mainstay status` says why.
          runbook: mainstay runbook upkeep-failing

      - alert: MainstayBackupTooOld
        # Twice the time between two base backups. If you change `backup.schedule` (every 24h), change this limit, too.
        expr: last_over_time(max by (job) (mainstay_backup_age_seconds)[1h:]) > 2 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: The newest base backup is too old
          description: A restore would have to replay {{ $value | humanizeDuration }} of writes, which takes long.
          runbook: mainstay runbook backup-too-old

      - alert: MainstayRtoAtRisk
        # Only clusters with the objective `recovery.rto` have its metric. If the log is too long, the primary takes a base
        # backup by itself, which takes a moment.
        expr: >-
          last_over_time(max by (job) (mainstay_predicted_rto_seconds)[1h:])
          / last_over_time(max by (job) (mainstay_rto_objective_seconds)[2m:]) > 0.75
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The objective recovery.rto is violated, or nearly
          description: >-
            After the loss of all nodes, cluster {{ $labels.job }} would need {{ $value | humanizePercentage }} of the time that
            recovery.rto allows to commit a write again.
          runbook: mainstay runbook restore-too-slow

      - alert: MainstayRtoViolated
        expr: >-
          last_over_time(max by (job) (mainstay_predicted_rto_seconds)[1h:])
          > last_over_time(max by (job) (mainstay_rto_objective_seconds)[2m:])
        for: 30m
        labels: { severity: critical }
        annotations:
          summary: The objective recovery.rto is violated
          description: After the loss of all nodes, cluster {{ $labels.job }} would need {{ $value | humanizeDuration }} to commit a write again.
          runbook: mainstay runbook restore-too-slow

      - alert: MainstayTestRestoreFailed
        expr: last_over_time(min by (job) (mainstay_test_restore_ok)[1h:]) == 0
        labels: { severity: warning }
        annotations:
          summary: The last test restore failed
          description: Cluster {{ $labels.job }} could not restore the newest backup; `mainstay status` says why.
          runbook: mainstay runbook test-restore

      - alert: MainstayTestRestoreTooOld
        # Twice the time between two tests. If you change `archive.test_restore_interval_s` (one day), change this limit, too.
        expr: time() - last_over_time(max by (job) (mainstay_test_restore_time_seconds)[1h:]) > 2 * 86400
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: Backups are not tested
          description: The last test restore was {{ $value | humanizeDuration }} ago.
          runbook: mainstay runbook test-restore

      - alert: MainstayDiskFilling
        # Nearly full, or full within a day at the rate of the last six hours.
        expr: >-
          mainstay_disk_free_bytes / mainstay_disk_size_bytes < 0.1
          or (mainstay_disk_free_bytes / mainstay_disk_size_bytes < 0.4
          and predict_linear(mainstay_disk_free_bytes[6h], 86400) < 0)
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: The disk is filling up
          description: Only {{ $value | humanizePercentage }} of the disk of node {{ $labels.instance }} are free.
          runbook: mainstay runbook disk-filling

      - alert: MainstayWritesRefused
        expr: mainstay_writes_refused == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A node rejects writes
          description: Node {{ $labels.instance }} rejects writes, because its disk is full or too many files are open.
          runbook: mainstay runbook disk-filling

      - alert: MainstayDataDamaged
        # A node in a cluster repairs itself, which takes a moment.
        expr: mainstay_damaged_files > 0
        for: 30m
        labels: { severity: critical }
        annotations:
          summary: A node has damaged files
          description: Node {{ $labels.instance }} has {{ $value }} damaged files and has not repaired them for 30 minutes.
          runbook: mainstay runbook data-damaged

      - alert: MainstayClocksDiffer
        expr: last_over_time(max by (job) (mainstay_clock_difference_seconds)[2m:]) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The clocks of the nodes differ
          description: The clocks of two nodes of {{ or $labels.job "Mainstay" }} differ by {{ $value | humanizeDuration }}.
          runbook: mainstay runbook clocks-differ

      - alert: MainstayTimeDiffers
        expr: last_over_time(max by (job) (abs(mainstay_time_offset_seconds))[2m:]) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The time of the cluster is wrong
          description: The time of {{ or $labels.job "Mainstay" }} differs from its machines by {{ $value | humanizeDuration }}.
          runbook: mainstay runbook time-differs

      - alert: MainstayCertificateExpiring
        expr: mainstay_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: A certificate expires soon
          description: >-
            The certificate of node {{ $labels.instance }} expires in {{ $value | humanizeDuration }}. Then nobody can
            connect to it.
          runbook: mainstay runbook certificate-expiring

      - alert: MainstayWritesSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, le) (
          rate(mainstay_request_duration_seconds_bucket{operation="write"}[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Writes are slow
          description: One write in a hundred takes longer than {{ $value | humanizeDuration }}.
          runbook: mainstay runbook writes-slow

      - alert: MainstayRequestsFailing
        # Only failures that the cluster causes, not those of a wrong request or an unmet condition. NOT_PRIMARY is a redirect,
        # after which the request counts on the primary.
        expr: >-
          sum by (job) (rate(mainstay_requests_total{
          result=~"NOT_READY|OVERLOADED|INDETERMINATE|DISK_FULL|STOPPED|ARCHIVE|CORRUPTION|READ_FAILED|NOT_FETCHED|NO_COPY"}[5m]))
          / sum by (job) (rate(mainstay_requests_total{result!="NOT_PRIMARY"}[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Requests fail
          description: "{{ $value | humanizePercentage }} of the requests fail because of the cluster."
          runbook: mainstay runbook requests-failing
