# promtool test rules deploy/prometheus/rules_test.yml
# Every alert fires for the peer a, beyond its threshold, and not for b, just below it; and not before its time.
rule_files: [rules.yml]
evaluation_interval: 15s
tests:
  # What stands in the mesh.
  - interval: 15s
    input_series:
      - series: 'starling_isolated{instance="a:1",job="starling"}'
        values: 0x4 1x12
      - series: 'starling_isolated{instance="b:1",job="starling"}'
        values: 0x4 1x1 0x12
      - series: 'starling_members{instance="a:1",job="starling",liveness="lost"}'
        values: 0x4 1x40
      - series: 'starling_contact_age_seconds{instance="a:1",job="starling"}'
        values: 2x4 31x40
      - series: 'starling_contact_age_seconds{instance="b:1",job="starling"}'
        values: 2x4 30x40
      - series: 'up{instance="a:1",job="starling"}'
        values: 1x4 0x40
      - series: 'up{instance="b:1",job="starling"}'
        values: 1x4 0x2 1x40
      - series: 'starling_disk_full{instance="a:1",job="starling"}'
        values: 0x4 1x40
      - series: 'starling_disk_full{instance="b:1",job="starling"}'
        values: 0x44
    alert_rule_test:
      - eval_time: 1m30s
        alertname: StarlingIsolated
      - eval_time: 2m
        alertname: StarlingIsolated
        exp_alerts:
          - exp_labels: {severity: critical, instance: "a:1", job: starling}
            exp_annotations:
              summary: "a:1 reaches no other peer."
              do: "Its own network is the likely fault: `starling mesh links`, UDP, firewalls."
      - eval_time: 2m
        alertname: StarlingMemberLost
      - eval_time: 5m
        alertname: StarlingMemberLost
        exp_alerts:
          - exp_labels: {severity: critical, job: starling}
            exp_annotations:
              summary: Some peer sees a member as lost.
              do: "`starling cluster list` at several peers: is it gone, or only out of reach from some?"
      - eval_time: 1m30s
        alertname: StarlingContactOld
      - eval_time: 3m
        alertname: StarlingContactOld
        exp_alerts:
          - exp_labels: {severity: critical, instance: "a:1", job: starling}
            exp_annotations:
              summary: "The lease of a:1 was last renewed 30 s ago: its attempts pause or stop when their grace period ends."
              do: "Too few holders of its lease record answer: `starling cluster list`, `starling mesh links` there."
      - eval_time: 1m45s
        alertname: StarlingPeerDown
      - eval_time: 5m
        alertname: StarlingPeerDown
        exp_alerts:
          - exp_labels: {severity: critical, instance: "a:1", job: starling}
            exp_annotations:
              summary: "The peer at a:1 does not answer."
              do: "Its jobs go on under their guards for their grace, then elsewhere. Look at the machine."
      - eval_time: 1m
        alertname: StarlingDiskFull
      - eval_time: 1m15s
        alertname: StarlingDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, instance: "a:1", job: starling}
            exp_annotations:
              summary: "a:1 refuses new jobs: its disk is nearly full."
              do: "Free space; it takes jobs again by itself."
  # Files count as lost only if no cached copy is adopted within a minute.
  - interval: 15s
    input_series:
      - series: 'starling_files_faulty{instance="a:1",job="starling",fault="lost"}'
        values: 1x2 0x4 1x20
    alert_rule_test:
      - eval_time: 1m15s
        alertname: StarlingFilesLost
      - eval_time: 4m
        alertname: StarlingFilesLost
        exp_alerts:
          - exp_labels: {severity: critical, instance: "a:1", job: starling, fault: lost}
            exp_annotations:
              summary: "Stored files have no intact copy, as a:1 reports."
              do: "`starling storage show` lists them."
  # A member that is only suspect, or that comes back within two minutes.
  - interval: 15s
    input_series:
      - series: 'starling_members{instance="a:1",job="starling",liveness="suspect"}'
        values: 1x60
      - series: 'starling_members{instance="a:1",job="starling",liveness="lost"}'
        values: 0x4 1x7 0x40
    alert_rule_test:
      - eval_time: 3m
        alertname: StarlingMemberLost
      - eval_time: 10m
        alertname: StarlingMemberLost
  # Ages and counts.
  - interval: 1m
    input_series:
      - series: 'starling_report_oldest_seconds{instance="a:1",job="starling"}'
        values: 601x60
      - series: 'starling_report_oldest_seconds{instance="b:1",job="starling"}'
        values: 600x60
      - series: 'starling_certificate_left_seconds{instance="a:1",job="starling"}'
        values: 259199x60
      - series: 'starling_certificate_left_seconds{instance="b:1",job="starling"}'
        values: 259200x60
      - series: 'starling_core_register_timeouts_total{instance="a:1",job="starling"}'
        values: 0+3.1x60
      - series: 'starling_core_register_timeouts_total{instance="b:1",job="starling"}'
        values: 0+2.9x60
      - series: 'starling_event_log_dropped_total{instance="a:1",job="starling"}'
        values: 0x20 1x60
      - series: 'starling_event_log_dropped_total{instance="b:1",job="starling"}'
        values: 5x80
      - series: 'starling_notices_total{instance="a:1",job="starling",outcome="failed"}'
        values: 0+0.3x60
      - series: 'starling_notices_total{instance="b:1",job="starling",outcome="failed"}'
        values: 0+0.19x60
      - series: 'starling_notices_total{instance="b:1",job="starling",outcome="taken"}'
        values: 0+9x60
      - series: 'starling_events_total{instance="a:1",job="starling",kind="invariant.violated"}'
        values: 0x20 1x60
      - series: 'starling_events_total{instance="b:1",job="starling",kind="invariant.violated"}'
        values: 0x80
      - series: 'starling_events_total{instance="b:1",job="starling",kind="job.placed"}'
        values: 0+9x80
    alert_rule_test:
      - eval_time: 4m
        alertname: StarlingReportsOld
      - eval_time: 10m
        alertname: StarlingReportsOld
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:1", job: starling}
            exp_annotations:
              summary: "What a:1 knows of a living member has not changed for 10 min."
              do: "A quiet cluster is quiet; a busy one means that gossip does not come through."
      - eval_time: 9m
        alertname: StarlingCertificateEnds
      - eval_time: 15m
        alertname: StarlingCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:1", job: starling}
            exp_annotations:
              summary: "The certificate of a:1 ends in less than three days: renewal does not work."
              do: "A member that holds the CA key must be reachable from it."
      - eval_time: 5m
        alertname: StarlingRegisterTimeouts
      - eval_time: 20m
        alertname: StarlingRegisterTimeouts
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:1", job: starling}
            exp_annotations:
              summary: "Changes of records at a:1 find no majority in time."
              do: "Record holders are down or slow: `starling cluster list`; disks: the next alert."
      - eval_time: 20m
        alertname: StarlingEventsDropped
      - eval_time: 22m
        alertname: StarlingEventsDropped
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:1", job: starling}
            exp_annotations:
              summary: "The event log of a:1 has gaps: its disk is too slow or full."
              do: "Look at the disk."
      # Past is past.
      - eval_time: 40m
        alertname: StarlingEventsDropped
      - eval_time: 12m
        alertname: StarlingNoticesFail
      - eval_time: 30m
        alertname: StarlingNoticesFail
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:1", job: starling, outcome: failed}
            exp_annotations:
              summary: "a:1 cannot tell people of incidents."
              do: "`starling events --past --kind incident.not_told` says why; look at [alerts] in its configuration."
      - eval_time: 20m
        alertname: StarlingInvariantViolated
      - eval_time: 22m
        alertname: StarlingInvariantViolated
        exp_alerts:
          - exp_labels: {severity: critical, instance: "a:1", job: starling, kind: invariant.violated}
            exp_annotations:
              summary: "a:1 saw something that must never happen."
              do: "`starling events --past --kind invariant`; keep the state folder and report it."
  # Shares of what is there.
  - interval: 1m
    input_series:
      - series: 'starling_net_bytes_out_total{instance="a:1",job="starling"}'
        values: 0+4860x60
      - series: 'starling_net_bytes_out_total{instance="b:1",job="starling"}'
        values: 0+4740x60
      - series: 'starling_link_bandwidth_bytes{instance="a:1",job="starling",to="b"}'
        values: 100x60
      - series: 'starling_link_bandwidth_bytes{instance="a:1",job="starling",to="c"}'
        values: 10x60
      - series: 'starling_link_bandwidth_bytes{instance="b:1",job="starling",to="a"}'
        values: 100x60
      - series: 'starling_gpus{instance="a:1",job="starling",model="H100",state="used"}'
        values: 29x60
      - series: 'starling_gpus{instance="a:1",job="starling",model="H100",state="reserved"}'
        values: 0x60
      - series: 'starling_gpus{instance="a:1",job="starling",model="H100",state="free"}'
        values: 71x60
      - series: 'starling_gpus{instance="b:1",job="starling",model="H100",state="used"}'
        values: 30x60
      - series: 'starling_gpus{instance="b:1",job="starling",model="H100",state="reserved"}'
        values: 0x60
      - series: 'starling_gpus{instance="b:1",job="starling",model="H100",state="free"}'
        values: 70x60
      - series: 'starling_gpus{instance="c:1",job="starling",model="H100",state="used"}'
        values: 0x60
      - series: 'starling_gpus{instance="c:1",job="starling",model="H100",state="reserved"}'
        values: 0x60
      - series: 'starling_gpus{instance="c:1",job="starling",model="H100",state="free"}'
        values: 100x60
      - series: 'starling_queued{instance="a:1",job="starling"}'
        values: 1x60
      - series: 'starling_queued{instance="b:1",job="starling"}'
        values: 1x60
      - series: 'starling_queued{instance="c:1",job="starling"}'
        values: 0x60
      - series: 'starling_start_seconds_bucket{instance="a:1",job="starling",le="60.0"}'
        values: 0+0x60
      - series: 'starling_start_seconds_bucket{instance="a:1",job="starling",le="300.0"}'
        values: 0+94x60
      - series: 'starling_start_seconds_bucket{instance="a:1",job="starling",le="1800.0"}'
        values: 0+100x60
      - series: 'starling_start_seconds_bucket{instance="a:1",job="starling",le="+Inf"}'
        values: 0+100x60
      - series: 'starling_start_seconds_bucket{instance="b:1",job="starling",le="60.0"}'
        values: 0+0x60
      - series: 'starling_start_seconds_bucket{instance="b:1",job="starling",le="300.0"}'
        values: 0+96x60
      - series: 'starling_start_seconds_bucket{instance="b:1",job="starling",le="1800.0"}'
        values: 0+100x60
      - series: 'starling_start_seconds_bucket{instance="b:1",job="starling",le="+Inf"}'
        values: 0+100x60
      - series: 'starling_store_commit_seconds_bucket{instance="a:1",job="starling",le="0.25"}'
        values: 0+0x60
      - series: 'starling_store_commit_seconds_bucket{instance="a:1",job="starling",le="0.5"}'
        values: 0+980x60
      - series: 'starling_store_commit_seconds_bucket{instance="a:1",job="starling",le="1.0"}'
        values: 0+1000x60
      - series: 'starling_store_commit_seconds_bucket{instance="a:1",job="starling",le="+Inf"}'
        values: 0+1000x60
      - series: 'starling_store_commit_seconds_bucket{instance="b:1",job="starling",le="0.25"}'
        values: 0+0x60
      - series: 'starling_store_commit_seconds_bucket{instance="b:1",job="starling",le="0.5"}'
        values: 0+991x60
      - series: 'starling_store_commit_seconds_bucket{instance="b:1",job="starling",le="1.0"}'
        values: 0+1000x60
      - series: 'starling_store_commit_seconds_bucket{instance="b:1",job="starling",le="+Inf"}'
        values: 0+1000x60
    alert_rule_test:
      - eval_time: 10m
        alertname: StarlingLinkBusy
      - eval_time: 30m
        alertname: StarlingLinkBusy
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:1"}
            exp_annotations:
              summary: "a:1 sends at more than 80 % of what its best link can carry."
              do: "Lower `timing.probe_share`, or limit what moves."
      - eval_time: 29m
        alertname: StarlingGpusIdle
      - eval_time: 40m
        alertname: StarlingGpusIdle
        exp_alerts:
          - exp_labels: {severity: info, instance: "a:1"}
            exp_annotations:
              summary: "Less than 30 % of the GPUs at a:1 are used while jobs wait there."
              do: "`starling why ID` of a claim that waits says what it lacks."
      - eval_time: 15m
        alertname: StarlingStartSlow
      - eval_time: 30m
        alertname: StarlingStartSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:1"}
            exp_annotations:
              summary: "Programs at a:1 start more than 5 min after their admission."
              do: "Images and data are the usual reasons: look at the job's events."
      - eval_time: 10m
        alertname: StarlingDiskSlow
      - eval_time: 30m
        alertname: StarlingDiskSlow
        exp_alerts:
          - exp_labels: {severity: warning, instance: "a:1"}
            exp_annotations:
              summary: "One commit in a hundred at a:1 takes more than half a second."
              do: "The state folder wants a disk of its own, or a faster one."
  # The mesh as a whole: beyond, and just below.
  - interval: 1m
    input_series:
      - series: 'starling_schedule_seconds_bucket{instance="a:1",job="starling",le="2.5"}'
        values: 0+0x120
      - series: 'starling_schedule_seconds_bucket{instance="a:1",job="starling",le="10.0"}'
        values: 0+94x120
      - series: 'starling_schedule_seconds_bucket{instance="a:1",job="starling",le="60.0"}'
        values: 0+100x120
      - series: 'starling_schedule_seconds_bucket{instance="a:1",job="starling",le="+Inf"}'
        values: 0+100x120
      - series: 'starling_events_total{instance="a:1",job="starling",kind="job.placed"}'
        values: 0+1000x120
      - series: 'starling_events_total{instance="a:1",job="starling",kind="job.lost_contact"}'
        values: 0+51x120
    alert_rule_test:
      - eval_time: 5m
        alertname: StarlingSchedulingSlow
      - eval_time: 30m
        alertname: StarlingSchedulingSlow
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: One job in twenty waits more than 10 s for a placement.
              do: "`starling why ID` of a job that waits; the clusters may be full (`starling mesh capacity`), or peers may not hear each other (`starling mesh links`)."
      - eval_time: 4m
        alertname: StarlingAttemptsLost
      - eval_time: 90m
        alertname: StarlingAttemptsLost
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: More than 5 % of placements of the last hour were lost with their cluster.
              do: "`starling events --past --kind job.lost --since 1h` names them and their clusters."
  - interval: 1m
    input_series:
      - series: 'starling_schedule_seconds_bucket{instance="a:1",job="starling",le="2.5"}'
        values: 0+0x120
      - series: 'starling_schedule_seconds_bucket{instance="a:1",job="starling",le="10.0"}'
        values: 0+96x120
      - series: 'starling_schedule_seconds_bucket{instance="a:1",job="starling",le="60.0"}'
        values: 0+100x120
      - series: 'starling_schedule_seconds_bucket{instance="a:1",job="starling",le="+Inf"}'
        values: 0+100x120
      - series: 'starling_events_total{instance="a:1",job="starling",kind="job.placed"}'
        values: 0+1000x120
      - series: 'starling_events_total{instance="a:1",job="starling",kind="job.lost_contact"}'
        values: 0+49x120
    alert_rule_test:
      - eval_time: 30m
        alertname: StarlingSchedulingSlow
      - eval_time: 90m
        alertname: StarlingAttemptsLost
  # Services. The controller of a changes after three minutes. All requests for c fail, but they are too few.
  - interval: 15s
    input_series:
      - series: 'starling_service_missing_replicas{instance="a:1",service="a"}'
        values: 1x11 stale
      - series: 'starling_service_missing_replicas{instance="b:1",service="a"}'
        values: _x12 1x28
      - series: 'starling_service_missing_replicas{instance="a:1",service="b"}'
        values: 1x16 0x24
      - series: 'starling_service_halted{instance="a:1",service="a"}'
        values: 0x4 1x36
      - series: 'starling_service_halted{instance="a:1",service="b"}'
        values: 0x40
      - series: 'starling_service_requests_total{instance="a:1",service="a",outcome="ok"}'
        values: 0+94x40
      - series: 'starling_service_requests_total{instance="a:1",service="a",outcome="broken"}'
        values: 0+3x40
      - series: 'starling_service_requests_total{instance="b:1",service="a",outcome="queue_full"}'
        values: 0+3x40
      - series: 'starling_service_requests_total{instance="a:1",service="a",outcome="invalid_api_key"}'
        values: 0+900x40
      - series: 'starling_service_requests_total{instance="a:1",service="b",outcome="ok"}'
        values: 0+96x40
      - series: 'starling_service_requests_total{instance="a:1",service="b",outcome="server_error"}'
        values: 0+4x40
      - series: 'starling_service_requests_total{instance="a:1",service="b",outcome="invalid_api_key"}'
        values: 0+900x40
      - series: 'starling_service_requests_total{instance="a:1",service="c",outcome="replica_failed"}'
        values: 0+0.5x40
    alert_rule_test:
      - eval_time: 4m30s
        alertname: StarlingServiceBelowMinimum
      - eval_time: 6m
        alertname: StarlingServiceBelowMinimum
        exp_alerts:
          - exp_labels: {severity: warning, service: a}
            exp_annotations:
              summary: "Service a has fewer ready replicas than its minimum."
              do: "`starling service show a` says why replicas wait or have failed."
      - eval_time: 1m30s
        alertname: StarlingServiceUpdateHalted
      - eval_time: 2m
        alertname: StarlingServiceUpdateHalted
        exp_alerts:
          - exp_labels: {severity: warning, service: a}
            exp_annotations:
              summary: "The update of service a is halted, and the earlier revision serves."
              do: "Apply a corrected file, or run `starling service rollback a`."
      - eval_time: 2m
        alertname: StarlingServiceErrors
      - eval_time: 8m
        alertname: StarlingServiceErrors
        exp_alerts:
          - exp_labels: {severity: warning, service: a}
            exp_annotations:
              summary: "More than 5 % of the requests for service a fail or are rejected."
              do: "`starling service show a` shows errors and rejections by cluster."
