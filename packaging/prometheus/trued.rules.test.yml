# Checks that each alert fires and resolves. Run `promtool test rules trued.rules.test.yml`.
rule_files: [trued.rules.yml]
evaluation_interval: 1m
tests:
  - name: TruedDown
    interval: 1m
    input_series:
      - series: 'up{job="trued-worker",instance="w-1"}'
        values: '1 0x9 1x10'
    alert_rule_test:
      - eval_time: 8m
        alertname: TruedDown
        exp_alerts:
          - exp_labels: { severity: page, job: trued-worker, instance: w-1 }
            exp_annotations:
              summary: "trued-worker at w-1 is down"
              runbook: docs/runbook/TRUED_DOWN.md
      - eval_time: 15m
        alertname: TruedDown
        exp_alerts: []
  - name: TruedDown, only after a maintenance lease has ended
    interval: 1m
    input_series:
      - series: 'up{job="trued-agent",instance="10.0.0.1:7099"}'
        values: '1 0x40'
      - series: 'trued_agent_fileserver{job="trued-agent",instance="10.0.0.1:7099",fileserver="fs-1"}'
        values: '1 stale'
      - series: 'trued_fileserver_maintenance{instance="ctl-1",fileserver="fs-1"}'
        values: '1x20 stale'
      - series: 'trued_fileserver_maintenance{instance="ctl-1",fileserver="fs-2"}'
        values: '1x40'
    alert_rule_test:
      - eval_time: 30m
        alertname: TruedDown
        exp_alerts:
          - exp_labels: { severity: page, job: trued-agent, instance: "10.0.0.1:7099" }
            exp_annotations:
              summary: "trued-agent at 10.0.0.1:7099 is down"
              runbook: docs/runbook/TRUED_DOWN.md
      - eval_time: 19m
        alertname: TruedDown
        exp_alerts: []
  - name: TruedDatabaseDown
    interval: 1m
    input_series:
      - series: 'trued_database_up{instance="ctl-1"}'
        values: '1 0x9 1x10'
      - series: 'trued_database_up{instance="ctl-2"}'
        values: '0x10 1x10'
    alert_rule_test:
      - eval_time: 5m
        alertname: TruedDatabaseDown
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "No trued component can write to the database; pushes and repairs are blocked"
              runbook: docs/runbook/DATABASE_DOWN.md
      - eval_time: 15m
        alertname: TruedDatabaseDown
        exp_alerts: []
  - name: TruedNoReplica
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="NO_REPLICA",instance="ctl-1"}'
        values: '0 1x9 0x10'
      - series: 'trued_health_code{code="NO_REPLICA",instance="ctl-2"}'
        values: '0 1x9 0x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: TruedNoReplica
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "A repository has no healthy replica"
              runbook: docs/runbook/NO_REPLICA.md
      - eval_time: 15m
        alertname: TruedNoReplica
        exp_alerts: []
  - name: TruedLfsLost
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="LFS_LOST",instance="ctl-1"}'
        values: '0 1x9 0x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: TruedLfsLost
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "A Git LFS object is lost, and no backup has it"
              runbook: docs/runbook/LFS_LOST.md
      - eval_time: 15m
        alertname: TruedLfsLost
        exp_alerts: []
  - name: TruedLastReplica
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="LAST_REPLICA",instance="ctl-1"}'
        values: '0 1x9 0x10'
      - series: 'trued_health_code{code="LAST_REPLICA",instance="ctl-2"}'
        values: '0 1x9 0x10'
    alert_rule_test:
      - eval_time: 8m
        alertname: TruedLastReplica
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "A repository has had only one healthy replica for 5 minutes"
              runbook: docs/runbook/LAST_REPLICA.md
      - eval_time: 15m
        alertname: TruedLastReplica
        exp_alerts: []
  - name: TruedDatabaseBehind
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="DATABASE_BEHIND",instance="ctl-1"}'
        values: '0 1x9 0x10'
      - series: 'trued_health_code{code="DATABASE_BEHIND",instance="ctl-2"}'
        values: '0 1x9 0x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: TruedDatabaseBehind
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "Replicas are ahead of the database, which may have been rolled back"
              runbook: docs/runbook/DATABASE_BEHIND.md
      - eval_time: 15m
        alertname: TruedDatabaseBehind
        exp_alerts: []
  - name: TruedFileserverEmpty
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="FILESERVER_EMPTY",instance="ctl-1"}'
        values: '0 1x9 0x10'
      - series: 'trued_health_code{code="FILESERVER_EMPTY",instance="ctl-2"}'
        values: '0 1x9 0x10'
    alert_rule_test:
      - eval_time: 2m
        alertname: TruedFileserverEmpty
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "A fileserver reports an empty or replaced storage root"
              runbook: docs/runbook/FILESERVER_EMPTY.md
      - eval_time: 15m
        alertname: TruedFileserverEmpty
        exp_alerts: []
  - name: TruedDiskFull
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="DISK_FULL",instance="ctl-1"}'
        values: '0 1x19 0x10'
    alert_rule_test:
      - eval_time: 18m
        alertname: TruedDiskFull
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "A fileserver's disk is full"
              runbook: docs/runbook/DISK_FULL.md
      - eval_time: 25m
        alertname: TruedDiskFull
        exp_alerts: []
  - name: TruedDiskFailing
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="DISK_FAILING",instance="ctl-1"}'
        values: '0 1x19 0x10'
    alert_rule_test:
      - eval_time: 18m
        alertname: TruedDiskFailing
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "A fileserver's disk is read-only or returns I/O errors"
              runbook: docs/runbook/DISK_FAILING.md
      - eval_time: 25m
        alertname: TruedDiskFailing
        exp_alerts: []
  - name: TruedDiskNearlyFull
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="DISK_NEARLY_FULL",instance="ctl-1"}'
        values: '0 1x19 0x10'
    alert_rule_test:
      - eval_time: 18m
        alertname: TruedDiskNearlyFull
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "A fileserver's disk has less than 10% of its bytes or inodes free"
              runbook: docs/runbook/DISK_NEARLY_FULL.md
      - eval_time: 25m
        alertname: TruedDiskNearlyFull
        exp_alerts: []
  - name: TruedUnavailable
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="REPOSITORY_READ_ONLY",instance="ctl-1"}'
        values: '0 1x9 0x10'
    alert_rule_test:
      - eval_time: 8m
        alertname: TruedUnavailable
        exp_alerts:
          - exp_labels: { severity: page, code: REPOSITORY_READ_ONLY }
            exp_annotations:
              summary: "Git clients cannot read or push: REPOSITORY_READ_ONLY"
              runbook: docs/runbook/REPOSITORY_UNAVAILABLE.md
      - eval_time: 15m
        alertname: TruedUnavailable
        exp_alerts: []
  - name: TruedBacklogStalled
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="BACKLOG_STALLED",instance="ctl-1"}'
        values: '0 1x9 0x10'
      - series: 'trued_health_code{code="BACKLOG_STALLED",instance="ctl-2"}'
        values: '0 1x9 0x10'
    alert_rule_test:
      - eval_time: 8m
        alertname: TruedBacklogStalled
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "Repairs make no progress or keep failing"
              runbook: docs/runbook/BACKLOG_STALLED.md
      - eval_time: 15m
        alertname: TruedBacklogStalled
        exp_alerts: []
  - name: stores are down
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="LFS_STORE_DOWN",instance="ctl-1"}'
        values: '0 1x9 0x10'
      - series: 'trued_health_code{code="BACKUP_STORE_DOWN",instance="ctl-1"}'
        values: '0 1x9 0x10'
    alert_rule_test:
      - eval_time: 8m
        alertname: TruedUnavailable
        exp_alerts:
          - exp_labels: { severity: page, code: LFS_STORE_DOWN }
            exp_annotations:
              summary: "Git clients cannot read or push: LFS_STORE_DOWN"
              runbook: docs/runbook/REPOSITORY_UNAVAILABLE.md
      - eval_time: 15m
        alertname: TruedUnavailable
        exp_alerts: []
      - eval_time: 8m
        alertname: TruedBacklogStalled
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "Repairs make no progress or keep failing"
              runbook: docs/runbook/BACKLOG_STALLED.md
      - eval_time: 15m
        alertname: TruedBacklogStalled
        exp_alerts: []
  - name: TruedDegraded
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="REPOSITORY_DEGRADED"}'
        values: '0 1x29 0x10'
      - series: 'trued_repositories{availability="healthy"}'
        values: '5x40'
    alert_rule_test:
      - eval_time: 20m
        alertname: TruedDegraded
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "Repositories have too few healthy replicas, or cannot be counted"
              runbook: docs/runbook/REPOSITORY_DEGRADED.md
      - eval_time: 35m
        alertname: TruedDegraded
        exp_alerts: []
  - name: TruedDegraded, without a count
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="REPOSITORY_DEGRADED"}'
        values: '0x40'
      - series: 'trued_repositories{availability="healthy"}'
        values: '_x30 5x10'
    alert_rule_test:
      - eval_time: 20m
        alertname: TruedDegraded
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "Repositories have too few healthy replicas, or cannot be counted"
              runbook: docs/runbook/REPOSITORY_DEGRADED.md
      - eval_time: 35m
        alertname: TruedDegraded
        exp_alerts: []
  - name: TruedBreakerOpen, after a rebuild
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="GOALS_UNCONFIRMED"}'
        values: '0 1x29 0x10'
    alert_rule_test:
      - eval_time: 20m
        alertname: TruedBreakerOpen
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "A circuit breaker is blocking repairs and awaits review"
              runbook: docs/runbook/BREAKER_OPEN.md
      - eval_time: 35m
        alertname: TruedBreakerOpen
        exp_alerts: []
  - name: TruedGoalBroken
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="GOAL_BROKEN",instance="ctl-1"}'
        values: '0 1x29 0x10'
    alert_rule_test:
      - eval_time: 20m
        alertname: TruedGoalBroken
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "A goal is invalid, keeps failing or awaits confirmation"
              runbook: docs/runbook/GOAL_BROKEN.md
      - eval_time: 35m
        alertname: TruedGoalBroken
        exp_alerts: []
  - name: TruedBreakerOpen
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="BREAKER_OPEN",instance="ctl-1"}'
        values: '0 1x29 0x10'
      - series: 'trued_health_code{code="BREAKER_OPEN",instance="ctl-2"}'
        values: '0 1x29 0x10'
    alert_rule_test:
      - eval_time: 20m
        alertname: TruedBreakerOpen
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "A circuit breaker is blocking repairs and awaits review"
              runbook: docs/runbook/BREAKER_OPEN.md
      - eval_time: 35m
        alertname: TruedBreakerOpen
        exp_alerts: []
  - name: TruedFileserverDown
    interval: 1m
    input_series:
      - series: 'trued_fileservers{health="offline"}'
        values: '0 2x44 0x10'
      - series: 'trued_health_code{code="FILESERVER_DOWN",instance="ctl-1"}'
        values: '0 1x44 0x10'
    alert_rule_test:
      - eval_time: 40m
        alertname: TruedFileserverDown
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "2 fileservers are offline"
              runbook: docs/runbook/FILESERVER_DOWN.md
      - eval_time: 50m
        alertname: TruedFileserverDown
        exp_alerts: []
  - name: TruedFileserverDown, resolved by a mute
    interval: 1m
    input_series:
      - series: 'trued_fileservers{health="offline"}'
        values: '0 2x90'
      - series: 'trued_health_code{code="FILESERVER_DOWN",instance="ctl-1"}'
        values: '0 1x44 0x45'
    alert_rule_test:
      - eval_time: 40m
        alertname: TruedFileserverDown
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "2 fileservers are offline"
              runbook: docs/runbook/FILESERVER_DOWN.md
      - eval_time: 80m
        alertname: TruedFileserverDown
        exp_alerts: []
  - name: TruedSaturated
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="SATURATED",instance="ctl-1"}'
        values: '0 1x24 0x10'
    alert_rule_test:
      - eval_time: 20m
        alertname: TruedSaturated
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "Git requests have been rejected for 15 minutes"
              runbook: docs/runbook/SATURATED.md
      - eval_time: 30m
        alertname: TruedSaturated
        exp_alerts: []
  - name: TruedRoutersFailing
    interval: 1m
    input_series:
      - series: 'trued_health_code{code="REQUESTS_FAILING"}'
        values: '0 1x9 0x10'
    alert_rule_test:
      - eval_time: 8m
        alertname: TruedRoutersFailing
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "Reads or pushes are failing"
              runbook: docs/runbook/REQUESTS_FAILING.md
      - eval_time: 15m
        alertname: TruedRoutersFailing
        exp_alerts: []
  - name: TruedHealthError, until another alert pages
    interval: 1m
    input_series:
      - series: 'trued_health_level{level="HEALTH_ERR"}'
        values: '0 1x20'
      - series: 'trued_health_code{code="NO_REPLICA"}'
        values: '0x10 1x10'
    alert_rule_test:
      - eval_time: 8m
        alertname: TruedHealthError
        exp_alerts:
          - exp_labels: { severity: page }
            exp_annotations:
              summary: "trued status shows HEALTH_ERR"
              runbook: docs/runbook/HEALTH_NOT_OK.md
      - eval_time: 15m
        alertname: TruedHealthError
        exp_alerts: []
  - name: TruedHealthWarning, until another alert covers it
    interval: 1m
    input_series:
      - series: 'trued_health_level{level="HEALTH_WARN"}'
        values: '0 1x60'
      - series: 'trued_health_code{code="GOAL_BROKEN"}'
        values: '0x40 1x20'
      - series: 'trued_repositories{availability="healthy"}'
        values: '5x60'
    alert_rule_test:
      - eval_time: 35m
        alertname: TruedHealthWarning
        exp_alerts:
          - exp_labels: { severity: ticket }
            exp_annotations:
              summary: "trued status shows HEALTH_WARN"
              runbook: docs/runbook/HEALTH_NOT_OK.md
      - eval_time: 50m
        alertname: TruedHealthWarning
        exp_alerts: []
