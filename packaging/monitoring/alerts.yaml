# Prometheus alert rules for Tenure. docs/operating/monitor.md#with-prometheus shows how to install them.
#
# `critical` means that writes fail or will fail within the hour, or that no relay works. A `warning`
# can wait for the morning. Members report on the whole cluster, so most rules drop the labels `instance` and `pod`:
# one problem gives one alert. All other labels must be equal for the members of a cluster.
groups:
  - name: tenure-members
    rules:
      - alert: TenureClusterDown
        expr: max without (instance, pod) (up) == 0 and on (job) last_over_time(tenure_build_info[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus reaches no member of {{ $labels.job }}."
          runbook_url: docs/operating/health.md#no-majority
      - alert: TenureUnavailable
        expr: min without (instance, pod) (tenure_health_level) == 3
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Writes fail at every member of {{ $labels.job }}. `tenure status` shows why."
          runbook_url: docs/operating/health.md#health
      - alert: TenureMemberWithoutMajority
        expr: tenure_health_problems{kind="NO_MAJORITY"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no contact with a majority, and cannot serve writes."
          runbook_url: docs/operating/health.md#no-majority
      - alert: TenureMemberUnreachable
        expr: up == 0 and on (job, instance) last_over_time(tenure_build_info[1d])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus does not reach {{ $labels.instance }}."
          runbook_url: docs/operating/health.md#a-member-is-down-or-behind
      - alert: TenureMemberDownOrBehind
        expr: max without (instance, pod) (tenure_health_problems{kind=~"DOWN|BEHIND|PARTITIONED|LEARNER_BEHIND"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} is not caught up or not connected ({{ $labels.kind }})."
          runbook_url: docs/operating/health.md#a-member-is-down-or-behind
      - alert: TenureFrequentElections
        expr: max without (instance, pod) (increase(etcd_server_leader_changes_seen_total[15m]) and tenure_voters) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} has changed more than five times in 15 minutes."
          runbook_url: docs/operating/start.md#timeouts
      - alert: TenureFirstStartWaits
        expr: max without (instance, pod) (tenure_health_problems{kind="FIRST_START"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} has no data, and waits for the other initial members."
          runbook_url: docs/operating/start.md#three-members
      - alert: TenureRejoinRefused
        expr: max without (instance, pod) (tenure_health_problems{kind="REJOIN_REFUSED"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} has lost its data, and cannot rejoin."
          runbook_url: docs/operating/members.md#a-rejoin-is-refused
      - alert: TenureHistoriesForked
        expr: max without (instance, pod) (tenure_health_problems{kind="FORKED"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Members of {{ $labels.job }} have different histories. Acknowledged writes may be lost."
          runbook_url: docs/operating/repair.md#members-have-different-histories
      - alert: TenureDuplicateMember
        expr: max without (instance, pod) (tenure_health_problems{kind="DUPLICATE_MEMBER"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Two processes run as one member of {{ $labels.job }}."
          runbook_url: docs/operating/health.md#alarms
      - alert: TenureSecondCluster
        expr: max without (instance, pod) (tenure_health_problems{kind="SECOND_CLUSTER"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A member of {{ $labels.job }} has started a second cluster, and refuses requests."
          runbook_url: docs/operating/health.md#alarms
      - alert: TenureMemberDiverged
        expr: max without (instance, pod) (tenure_health_problems{kind="DIVERGED"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} has stopped, because its state differs from the majority's."
          runbook_url: docs/operating/repair.md#a-member-whose-state-differs
      - alert: TenureStatesDiffer
        expr: max without (instance, pod) (tenure_health_problems{kind="STATES_DIFFER"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No majority of {{ $labels.job }} has the same state. Writes fail until an operator chooses one."
          runbook_url: docs/operating/repair.md#no-majority-has-the-same-state
      - alert: TenureDiskLow
        expr: max without (instance, pod) (tenure_health_problems{kind="DISK_LOW"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of a member of {{ $labels.job }} is nearly full."
          runbook_url: docs/operating/health.md#full-disk
      - alert: TenureDiskFull
        expr: max without (instance, pod) (tenure_health_problems{kind=~"NOSPACE|NOSPACE_RECORDS"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The disk of a member of {{ $labels.job }} is full."
          runbook_url: docs/operating/health.md#full-disk
      - alert: TenureDiskSlow
        expr: max without (instance, pod) (tenure_health_problems{kind=~"SLOW_DISK|STALLED"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} waits for its disk ({{ $labels.kind }})."
          runbook_url: docs/operating/health.md#slow-disk
      - alert: TenureLogIncomplete
        expr: max without (instance, pod) (tenure_health_problems{kind="LOG_INCOMPLETE"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} has cut off the end of its log, and has not recovered."
          runbook_url: docs/operating/health.md#torn-log
      - alert: TenureCertificateExpiring
        expr: max without (instance, pod) (tenure_health_problems{kind="CERT_EXPIRING"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.job }} expires soon."
          runbook_url: docs/operating/tls.md#expiring-certificates
      - alert: TenureCertificateExpired
        expr: max without (instance, pod) (tenure_health_problems{kind="CERT_EXPIRED"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A certificate of {{ $labels.job }} has expired."
          runbook_url: docs/operating/tls.md#expiring-certificates
      - alert: TenureAuditLogFails
        expr: max without (instance, pod) (tenure_health_problems{kind=~"AUDIT_LOG|AUDIT_LOG_REQUIRED"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} cannot write its audit log."
          runbook_url: docs/operating/health.md#alarms
      - alert: TenureAlarm
        expr: max without (instance, pod) (tenure_health_problems{kind=~"JOB_FAILED|FILE_DAMAGED|RESULTS_MISSING|TORN_TAIL|CLOCK_SKEW|PEER|OTHER"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A member of {{ $labels.job }} has the alarm {{ $labels.kind }}."
          runbook_url: docs/operating/health.md#alarms
  - name: tenure-backups
    rules:
      - alert: TenureNotFounded
        expr: max without (instance, pod) (tenure_health_problems{kind="NOT_FOUNDED"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Members of {{ $labels.job }} have no data, and a backup exists or cannot be read."
          runbook_url: docs/operating/backup.md#prevent-an-empty-cluster
      - alert: TenureRestoreWaits
        expr: max without (instance, pod) (tenure_health_problems{kind="AWAITING_MEMBERS"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} was restored, and refuses writes until more members have started."
          runbook_url: docs/operating/restore.md#begin-with-one-member
      - alert: TenureRestoreHoldsWork
        expr: max without (instance, pod) (tenure_health_problems{kind="RESTORED"}) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} was restored, and new work waits until an operator resumes it."
          runbook_url: docs/operating/restore.md#compare-and-resume
      - alert: TenureRolledBack
        expr: max without (instance, pod) (tenure_health_problems{kind="ROLLED_BACK"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has lost writes that its backup has, so new work waits."
          runbook_url: docs/operating/repair.md#if-the-disks-went-back
      - alert: TenureBackupForked
        expr: max without (instance, pod) (tenure_health_problems{kind="BACKUP_FORKED"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A backup has writes that {{ $labels.job }} lacks. Finished work may run again."
          runbook_url: docs/operating/repair.md#two-histories
      - alert: TenureOldClusterServes
        expr: max without (instance, pod) (tenure_health_problems{kind="OLD_CLUSTER"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A restored copy of {{ $labels.job }} refuses writes, because the old cluster has served again."
          runbook_url: docs/operating/repair.md#if-the-old-cluster-serves-first
      - alert: TenureSettling
        expr: max without (instance, pod) (tenure_health_problems{kind="SETTLING"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "New work waits in {{ $labels.job }}, because a settle function cannot decide whether it has run."
          runbook_url: docs/operating/restore.md#settle-the-lost-writes
      - alert: TenureBackupStale
        expr: max without (instance, pod) (tenure_health_problems{kind="BACKUP_STALE"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A backup of {{ $labels.job }} is stale. Recent writes would be lost with the members."
          runbook_url: docs/operating/backup.md#watch-the-backup
      - alert: TenureBackupFailed
        expr: max without (instance, pod) (tenure_health_problems{kind="BACKUP_FAILED"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A backup of {{ $labels.job }} has failed, and may not be restorable."
          runbook_url: docs/operating/backup.md#watch-the-backup
  - name: tenure-record-store
    rules:
      - alert: TenureStoreUnavailable
        expr: max without (instance, pod) (tenure_health_problems{kind="STORE_UNAVAILABLE"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A member of {{ $labels.job }} refuses new idempotency keys, because it cannot use the record store."
          runbook_url: docs/operating/record-store.md#when-the-store-fails
      - alert: TenureStoreStalled
        expr: max without (instance, pod) (tenure_health_problems{kind="STORE_STALLED"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} moves no records to the record store, so its memory grows."
          runbook_url: docs/operating/record-store.md#when-the-store-fails
  - name: tenure-memory
    rules:
      - alert: TenureMemoryFilling
        expr: max without (instance, pod) (tenure_health_problems{kind="MEMORY_FILLING"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The state of {{ $labels.job }} is close to its memory limit."
          runbook_url: docs/operating/health.md#full-memory
      - alert: TenureMemoryFullSoon
        expr: min without (instance, pod) (tenure_memory_full_in_seconds and tenure_memory_level > 0) < 3600
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The memory of {{ $labels.job }} will be full in {{ $value | humanizeDuration }}."
          runbook_url: docs/operating/health.md#full-memory
      - alert: TenureMemoryFull
        expr: max without (instance, pod) (tenure_health_problems{kind=~"MEMORY_DATA_REFUSED|MEMORY_FULL"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses writes for lack of memory ({{ $labels.kind }})."
          runbook_url: docs/operating/health.md#full-memory
      - alert: TenureRequestIdsFull
        expr: max without (instance, pod) (tenure_health_problems{kind="REQUEST_IDS_FULL"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses requests with new ids, because it remembers too many."
          runbook_url: docs/operating/health.md#request-ids
      - alert: TenureBuffersFull
        expr: sum without (kind) (rate(tenure_buffer_refused_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses requests, because its buffers are full."
          runbook_url: docs/operating/limits.md#limits
  - name: tenure-primitives
    rules:
      - alert: TenureLockWaitsLong
        expr: max without (instance, pod) (histogram_quantile(0.5, rate(tenure_lock_wait_seconds_bucket[10m]))) > 5
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "In {{ $labels.job }}, half of the callers that wait for a lock need more than 5 s."
          runbook_url: docs/operating/applications.md#lock-waits
      - alert: TenureDeadlocks
        expr: min without (instance, pod) (increase(tenure_lock_deadlocks_total[10m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Callers of {{ $labels.job }} keep running into deadlocks."
          runbook_url: docs/operating/applications.md#lock-waits
      # A worker is idle, runs a job, or has ended one between two scrapes. One that waits for a rate
      # limit is idle. `for` leaves time for a deployment.
      - alert: TenureQueueWithoutWorker
        expr: >-
          min without (instance, pod, state) (tenure_queue_jobs{state="ready"}) > 0
          unless max without (instance, pod, state) (
            tenure_queue_paused > 0
            or tenure_queue_receivers > 0
            or tenure_queue_jobs{state="leased"} > 0
            or increase(tenure_queue_jobs_done_total[5m]) > 0
            or increase(tenure_queue_attempts_failed_total[5m]) > 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs wait in the queue {{ $labels.queue }} of {{ $labels.job }}, which has no worker."
          runbook_url: docs/operating/applications.md#stuck-queues
      # Not every queue has its own series: there is a limit, and access control may hide them. So
      # these three rules also fire, without a name, if the named queues do not explain the total.
      - alert: TenureQueueStuck
        expr: >-
          max without (instance, pod) (
            tenure_queue_oldest_ready_seconds
            or (tenure_job_oldest_ready_seconds unless on (job, instance)
              tenure_job_oldest_ready_seconds < on (job, instance) max by (job, instance) (tenure_queue_oldest_ready_seconds > 900) + 60)
          ) > 900
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A job in {{ with $labels.queue }}the queue {{ . }} of {{ end }}{{ $labels.job }} has waited {{ $value | humanizeDuration }} for a worker."
          runbook_url: docs/operating/applications.md#stuck-queues
      - alert: TenureJobsFailing
        expr: >-
          max without (instance, pod) (
            tenure_queue_jobs_failing
            or tenure_jobs_failing - on (job, instance) group_left () sum by (job, instance) (tenure_queue_jobs_failing)
            or tenure_jobs_failing
          ) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs in {{ with $labels.queue }}the queue {{ . }} of {{ end }}{{ $labels.job }} keep failing."
          runbook_url: docs/operating/applications.md#failing-jobs
      - alert: TenureDeadJobs
        expr: >-
          max without (instance, pod) (
            tenure_queue_jobs{state="dead"}
            or tenure_jobs{state="dead"} - on (job, instance) group_left () sum by (job, instance) (tenure_queue_jobs{state="dead"})
            or tenure_jobs{state="dead"}
          ) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs in {{ with $labels.queue }}the queue {{ . }} of {{ end }}{{ $labels.job }} have used up their attempts."
          runbook_url: docs/operating/applications.md#failing-jobs
      - alert: TenureJobsStopped
        expr: max without (instance, pod) (tenure_jobs_stopped) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} jobs in {{ $labels.job }} are stopped, because their handler's steps have changed."
          runbook_url: docs/operating/applications.md#stopped-jobs
      - alert: TenureUnknownOutcomes
        expr: max without (instance, pod) (tenure_idempotency_undecided) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} idempotency records in {{ $labels.job }} need a decision: their work may or may not have run."
          runbook_url: docs/operating/applications.md#unknown-outcomes
      - alert: TenureCrashed
        expr: max without (instance, pod) (tenure_crashed) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} {{ $labels.kind }}s in {{ $labels.job }} have no process left, because their last one has crashed."
          runbook_url: docs/operating/applications.md#crashes
  - name: tenure-relay
    rules:
      # One ready relay is enough. A relay that has vanished from Prometheus counts for a day, and
      # one that has never started is known by the name of its job.
      - alert: TenureRelayDown
        expr: >-
          (max without (instance, pod) (last_over_time(tenure_relay_ready[1d]))
          or max without (instance, pod) (up{job=~"tenure-relay.*"}))
          unless max without (instance, pod) (tenure_relay_ready) == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No relay of {{ $labels.job }} works, so the rows of its outbox get no jobs."
          runbook_url: docs/operating/applications.md#the-outbox-is-not-relayed
      - alert: TenureRelayBehind
        expr: max without (instance, pod) (tenure_relay_oldest_due_seconds and max_over_time(tenure_relay_ready[5m]) == 1) > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A row in the outbox of {{ $labels.job }} has been due for {{ $value | humanizeDuration }}."
          runbook_url: docs/operating/applications.md#the-outbox-is-not-relayed
      - alert: TenureRelayRefusedRows
        expr: max without (instance, pod) (tenure_relay_refused_rows and max_over_time(tenure_relay_ready[5m]) == 1) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} rows in the outbox of {{ $labels.job }} get no job until they are corrected."
          runbook_url: docs/operating/applications.md#the-outbox-is-not-relayed
  - name: tenure-protocols
    rules:
      - alert: TenureNativeRequestsFail
        expr: >-
          sum without (grpc_service, grpc_method, grpc_type, grpc_code) (rate(grpc_server_handled_total{grpc_service=~"tenure.v1.*", grpc_type="unary", grpc_code=~"Unavailable|Internal|DeadlineExceeded|DataLoss"}[5m]))
          / sum without (grpc_service, grpc_method, grpc_type, grpc_code) (rate(grpc_server_handled_total{grpc_service=~"tenure.v1.*", grpc_type="unary"}[5m])) > 0.05
          and tenure_voters
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to the native API of {{ $labels.instance }} fail."
          runbook_url: docs/operating/applications.md#failing-requests
      - alert: TenureEtcdRequestsFail
        expr: >-
          sum without (grpc_service, grpc_method, grpc_type, grpc_code) (rate(grpc_server_handled_total{grpc_service=~"etcdserverpb.*", grpc_type="unary", grpc_code=~"Unavailable|Internal|DeadlineExceeded|DataLoss"}[5m]))
          / sum without (grpc_service, grpc_method, grpc_type, grpc_code) (rate(grpc_server_handled_total{grpc_service=~"etcdserverpb.*", grpc_type="unary"}[5m])) > 0.05
          and tenure_voters
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to the etcd API of {{ $labels.instance }} fail."
          runbook_url: docs/operating/applications.md#failing-requests
      - alert: TenureZooKeeperSlow
        expr: rate(tenure_zookeeper_request_seconds_total[5m]) / rate(tenure_zookeeper_requests_total[5m]) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "ZooKeeper requests to {{ $labels.instance }} take {{ $value | humanizeDuration }} on average."
          runbook_url: docs/operating/applications.md#failing-requests
      - alert: TenureZooKeeperConnectionsRefused
        expr: rate(tenure_zookeeper_connections_refused_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses ZooKeeper clients, because their address has too many connections."
          runbook_url: docs/operating/applications.md#failing-requests
      - alert: TenureConsulRequestsFail
        expr: >-
          sum without (code) (rate(tenure_consul_requests_total{code="5xx"}[5m]))
          / sum without (code) (rate(tenure_consul_requests_total[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the Consul requests to {{ $labels.instance }} fail."
          runbook_url: docs/operating/applications.md#failing-requests
