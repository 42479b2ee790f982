# Alerts for a Starling mesh. Every peer is scraped; job="starling". The thresholds of the first five are those of the
# practice they come from: 10 s to schedule, 80 % of a link, 5 % failures, 30 % utilisation.
groups:
  - name: starling-scheduling
    rules:
      - record: starling:schedule_seconds:p95
        expr: histogram_quantile(0.95, sum by (le) (rate(starling_schedule_seconds_bucket[10m])))
      - record: starling:start_seconds:p95
        expr: histogram_quantile(0.95, sum by (le, instance) (rate(starling_start_seconds_bucket[10m])))
      - record: starling:link_use:ratio
        expr: sum by (instance) (rate(starling_net_bytes_out_total[5m])) / max by (instance) (starling_link_bandwidth_bytes)
      - record: starling:lost:ratio
        expr: sum(increase(starling_events_total{kind="job.lost_contact"}[1h])) / (sum(increase(starling_events_total{kind="job.placed"}[1h])) > 0)
      - record: starling:gpu_used:ratio
        expr: sum by (instance) (starling_gpus{state="used"}) / (sum by (instance) (starling_gpus) > 0)
      - alert: StarlingSchedulingSlow
        expr: starling:schedule_seconds:p95 > 10
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: One job in twenty waits more than 10 s for a placement.
          do: "`starling why ID` of a job that waits; the clusters may be full (`starling mesh capacity`), or peers may not hear each other (`starling mesh links`)."
      - alert: StarlingStartSlow
        expr: starling:start_seconds:p95 > 300
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Programs at {{ $labels.instance }} start more than 5 min after their admission."
          do: "Images and data are the usual reasons: look at the job's events."
      - alert: StarlingLinkBusy
        expr: starling:link_use:ratio > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} sends at more than 80 % of what its best link can carry."
          do: "Lower `timing.probe_share`, or limit what moves."
      - alert: StarlingAttemptsLost
        expr: starling:lost:ratio > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: More than 5 % of placements of the last hour were lost with their cluster.
          do: "`starling events --past --kind job.lost --since 1h` names them and their clusters."
      - alert: StarlingGpusIdle
        expr: starling:gpu_used:ratio < 0.3 and on (instance) starling_queued > 0
        for: 30m
        labels: {severity: info}
        annotations:
          summary: "Less than 30 % of the GPUs at {{ $labels.instance }} are used while jobs wait there."
          do: "`starling why ID` of a claim that waits says what it lacks."
  - name: starling-mesh
    rules:
      - alert: StarlingPeerDown
        expr: up{job="starling"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The peer at {{ $labels.instance }} does not answer."
          do: "Its jobs go on under their guards for their grace, then elsewhere. Look at the machine."
      - alert: StarlingMemberLost
        expr: max by (job) (starling_members{liveness="lost"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: Some peer sees a member as lost.
          do: "`starling cluster list` at several peers: is it gone, or only out of reach from some?"
      - alert: StarlingIsolated
        expr: starling_isolated == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reaches no other peer."
          do: "Its own network is the likely fault: `starling mesh links`, UDP, firewalls."
      - alert: StarlingReportsOld
        expr: starling_report_oldest_seconds > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "What {{ $labels.instance }} knows of a living member has not changed for 10 min."
          do: "A quiet cluster is quiet; a busy one means that gossip does not come through."
      - alert: StarlingContactOld
        expr: starling_contact_age_seconds > 30
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "The lease of {{ $labels.instance }} was last renewed 30 s ago: its attempts pause or stop when their grace period ends."
          do: "Too few holders of its lease record answer: `starling cluster list`, `starling mesh links` there."
      - alert: StarlingRegisterTimeouts
        expr: rate(starling_core_register_timeouts_total[5m]) > 0.05
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Changes of records at {{ $labels.instance }} find no majority in time."
          do: "Record holders are down or slow: `starling cluster list`; disks: the next alert."
      - alert: StarlingDiskSlow
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(starling_store_commit_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One commit in a hundred at {{ $labels.instance }} takes more than half a second."
          do: "The state folder wants a disk of its own, or a faster one."
      - alert: StarlingDiskFull
        expr: starling_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} refuses new jobs: its disk is nearly full."
          do: "Free space; it takes jobs again by itself."
      - alert: StarlingFilesLost
        expr: starling_files_faulty{fault="lost"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Stored files have no intact copy, as {{ $labels.instance }} reports."
          do: "`starling storage show` lists them."
      - alert: StarlingCertificateEnds
        expr: starling_certificate_left_seconds < 3 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in less than three days: renewal does not work."
          do: "A member that holds the CA key must be reachable from it."
      - alert: StarlingInvariantViolated
        expr: increase(starling_events_total{kind="invariant.violated"}[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} saw something that must never happen."
          do: "`starling events --past --kind invariant`; keep the state folder and report it."
      - alert: StarlingEventsDropped
        expr: increase(starling_event_log_dropped_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The event log of {{ $labels.instance }} has gaps: its disk is too slow or full."
          do: "Look at the disk."
      - alert: StarlingNoticesFail
        expr: increase(starling_notices_total{outcome="failed"}[15m]) > 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot tell people of incidents."
          do: "`starling events --past --kind incident.not_told` says why; look at [alerts] in its configuration."
  - name: starling-services
    rules:
      # Requests that the entry peer refuses as invalid, such as those with a wrong key, count in neither sum.
      - record: starling:service_failed:increase5m
        expr: sum by (service) (increase(starling_service_requests_total{outcome=~"server_error|broken|replica_failed|replica_timeout|cluster_lost|queue_full|queue_timeout|buffer_full"}[5m]))
      - record: starling:service_requests:increase5m
        expr: sum by (service) (increase(starling_service_requests_total{outcome=~"ok|client_error|abandoned|server_error|broken|replica_failed|replica_timeout|cluster_lost|queue_full|queue_timeout|buffer_full"}[5m]))
      # The maximum over all peers keeps an alert going when another peer takes over as the service's controller.
      - alert: StarlingServiceBelowMinimum
        expr: max by (service) (starling_service_missing_replicas) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.service }} has fewer ready replicas than its minimum."
          do: "`starling service show {{ $labels.service }}` says why replicas wait or have failed."
      - alert: StarlingServiceUpdateHalted
        expr: max by (service) (starling_service_halted) == 1
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "The update of service {{ $labels.service }} is halted, and the earlier revision serves."
          do: "Apply a corrected file, or run `starling service rollback {{ $labels.service }}`."
      - alert: StarlingServiceErrors
        expr: starling:service_failed:increase5m / (starling:service_requests:increase5m >= 20) > 0.05
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "More than 5 % of the requests for service {{ $labels.service }} fail or are rejected."
          do: "`starling service show {{ $labels.service }}` shows errors and rejections by cluster."
