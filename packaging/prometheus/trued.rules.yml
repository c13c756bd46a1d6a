# Alerting rules for trued. Keep to at most twenty alerts, each requiring operator action.
# The `runbook` annotation names the page with instructions. All controllers export the same
# values, so expressions aggregate with max().
# `trued exception mute CODE` silences the alerts that use that code. Alerts on counts also test the
# health code so that they can be muted.
# Test with `promtool test rules trued.rules.test.yml`.
groups:
  - name: trued
    rules:
      # An agent may stop while its fileserver has a maintenance lease, which lasts up to a day.
      - alert: TruedDown
        expr: |
          up{job=~"trued.*"} == 0
            unless on (job, instance) (
              last_over_time(trued_agent_fileserver[1d])
                and on (fileserver) trued_fileserver_maintenance
            )
        for: 3m
        labels: { severity: page }
        annotations:
          summary: "{{ $labels.job }} at {{ $labels.instance }} is down"
          runbook: docs/runbook/TRUED_DOWN.md

      - alert: TruedDatabaseDown
        expr: max(trued_database_up) == 0
        for: 1m
        labels: { severity: page }
        annotations:
          summary: "No trued component can write to the database; pushes and repairs are blocked"
          runbook: docs/runbook/DATABASE_DOWN.md

      - alert: TruedNoReplica
        expr: max(trued_health_code{code="NO_REPLICA"}) == 1
        labels: { severity: page }
        annotations:
          summary: "A repository has no healthy replica"
          runbook: docs/runbook/NO_REPLICA.md

      - alert: TruedUnavailable
        expr: max by (code) (trued_health_code{code=~"ROUTERS_DOWN|REPOSITORY_UNAVAILABLE|REPOSITORY_READ_ONLY|LFS_STORE_DOWN"}) == 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "Git clients cannot read or push: {{ $labels.code }}"
          runbook: docs/runbook/REPOSITORY_UNAVAILABLE.md

      - alert: TruedLastReplica
        expr: max(trued_health_code{code="LAST_REPLICA"}) == 1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "A repository has had only one healthy replica for 5 minutes"
          runbook: docs/runbook/LAST_REPLICA.md

      - alert: TruedLfsLost
        expr: max(trued_health_code{code="LFS_LOST"}) == 1
        labels: { severity: page }
        annotations:
          summary: "A Git LFS object is lost, and no backup has it"
          runbook: docs/runbook/LFS_LOST.md

      - alert: TruedDatabaseBehind
        expr: max(trued_health_code{code="DATABASE_BEHIND"}) == 1
        labels: { severity: page }
        annotations:
          summary: "Replicas are ahead of the database, which may have been rolled back"
          runbook: docs/runbook/DATABASE_BEHIND.md

      - alert: TruedFileserverEmpty
        expr: max(trued_health_code{code="FILESERVER_EMPTY"}) == 1
        labels: { severity: page }
        annotations:
          summary: "A fileserver reports an empty or replaced storage root"
          runbook: docs/runbook/FILESERVER_EMPTY.md

      - alert: TruedDiskFull
        expr: max(trued_health_code{code="DISK_FULL"}) == 1
        for: 2m
        labels: { severity: page }
        annotations:
          summary: "A fileserver's disk is full"
          runbook: docs/runbook/DISK_FULL.md

      - alert: TruedDiskFailing
        expr: max(trued_health_code{code="DISK_FAILING"}) == 1
        for: 2m
        labels: { severity: ticket }
        annotations:
          summary: "A fileserver's disk is read-only or returns I/O errors"
          runbook: docs/runbook/DISK_FAILING.md

      - alert: TruedDiskNearlyFull
        expr: max(trued_health_code{code="DISK_NEARLY_FULL"}) == 1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "A fileserver's disk has less than 10% of its bytes or inodes free"
          runbook: docs/runbook/DISK_NEARLY_FULL.md

      - alert: TruedRoutersFailing
        expr: max(trued_health_code{code="REQUESTS_FAILING"}) == 1
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "Reads or pushes are failing"
          runbook: docs/runbook/REQUESTS_FAILING.md

      - alert: TruedBacklogStalled
        expr: max(trued_health_code{code=~"BACKLOG_STALLED|BACKUP_STORE_DOWN|BACKUPS_BEHIND|RECOVERY_KEY_MISSING|HEALING_PAUSED"}) == 1
        for: 5m
        labels: { severity: ticket }
        annotations:
          summary: "Repairs make no progress or keep failing"
          runbook: docs/runbook/BACKLOG_STALLED.md

      # Without a count of repositories, none of the codes for redundancy can be raised.
      - alert: TruedDegraded
        expr: |
          max(trued_health_code{code="REPOSITORY_DEGRADED"}) == 1
            or (max(trued_health_code) unless max(trued_repositories))
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Repositories have too few healthy replicas, or cannot be counted"
          runbook: docs/runbook/REPOSITORY_DEGRADED.md

      - alert: TruedGoalBroken
        expr: max(trued_health_code{code="GOAL_BROKEN"}) == 1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "A goal is invalid, keeps failing or awaits confirmation"
          runbook: docs/runbook/GOAL_BROKEN.md

      - alert: TruedBreakerOpen
        expr: max(trued_health_code{code=~"BREAKER_OPEN|CONTROLLER_PARTITIONED|GOALS_UNCONFIRMED"}) == 1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "A circuit breaker is blocking repairs and awaits review"
          runbook: docs/runbook/BREAKER_OPEN.md

      - alert: TruedFileserverDown
        expr: max(trued_fileservers{health="offline"}) > 0 and max(trued_health_code{code="FILESERVER_DOWN"}) == 1
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "{{ $value }} fileservers are offline"
          runbook: docs/runbook/FILESERVER_DOWN.md

      - alert: TruedSaturated
        expr: max(trued_health_code{code="SATURATED"}) == 1
        for: 15m
        labels: { severity: ticket }
        annotations:
          summary: "Git requests have been rejected for 15 minutes"
          runbook: docs/runbook/SATURATED.md

      # The last two cover whatever `trued status` reports and no other alert does.
      - alert: TruedHealthError
        expr: |
          max(trued_health_level{level="HEALTH_ERR"}) == 1
            unless on ()
              ALERTS{alertname=~"Trued.+", alertname!="TruedHealthError", severity="page"}
        for: 5m
        labels: { severity: page }
        annotations:
          summary: "trued status shows HEALTH_ERR"
          runbook: docs/runbook/HEALTH_NOT_OK.md

      - alert: TruedHealthWarning
        expr: |
          max(trued_health_level{level="HEALTH_WARN"}) == 1
            unless on () ALERTS{alertname=~"Trued.+", alertname!="TruedHealthWarning"}
        for: 30m
        labels: { severity: ticket }
        annotations:
          summary: "trued status shows HEALTH_WARN"
          runbook: docs/runbook/HEALTH_NOT_OK.md
