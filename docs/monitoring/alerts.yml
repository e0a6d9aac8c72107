groups:
  - name: leasequeue
    rules:
      - alert: LeaseQueueScrapeFails
        expr: up{job="leasequeue"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: The metrics view or its database does not answer.
      - alert: LeaseQueueReadOnly
        expr: leasequeue_database_writable == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The database is read-only, so no job can start.
      - alert: LeaseQueueNoWorker
        expr: leasequeue_ready_jobs > 0 and leasequeue_queue_workers == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Queue {{ $labels.queue }} has ready jobs and no worker.
      - alert: LeaseQueueWorkerStalled
        expr: leasequeue_stalled_workers > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A worker stopped claiming jobs or storing outcomes. Its log has the stacks.
      - alert: LeaseQueueJobsWait
        expr: leasequeue_oldest_ready_seconds > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A job in {{ $labels.queue }} has waited for {{ $value | humanizeDuration }}.
      # If a nightly dump sets this off, raise `for` above the dump's duration.
      - alert: LeaseQueueOldSnapshot
        expr: leasequeue_old_snapshot == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A long transaction slows the queue down. "manage.py checkjobs" names its session.
      - alert: LeaseQueueTaskFails
        expr: |
          sum without (outcome) (rate(leasequeue_runs_total{outcome="failed"}[15m]))
          / sum without (outcome) (rate(leasequeue_runs_total{outcome=~"failed|succeeded"}[15m]))
          > 0.05
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Of the jobs of {{ $labels.task }}, {{ $value | humanizePercentage }} fail.
      - alert: LeaseQueueLeasesLost
        expr: increase(leasequeue_runs_total{outcome="lost"}[15m]) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Runs of {{ $labels.task }} lost their leases, so jobs may have run twice.
      - alert: LeaseQueueSchedules
        expr: leasequeue_late_schedules > 0 or leasequeue_broken_schedules > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Schedules are late or broken. See "manage.py jobs schedules".
