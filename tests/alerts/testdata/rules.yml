# Tests for `promtool test rules`, with one value a minute. Each test asks which alerts fire shortly before a rule's time is over, and shortly after.
# Most have a second job or node that is close to the trouble, and must stay quiet.
rule_files: [../../../configs/prometheus/alerts.yml]
evaluation_interval: 1m

tests:
  - name: no node has a leader; in the others one node is cut off, or there is no cluster yet
    interval: 1m
    input_series:
      - {series: 'tumbler_has_leader{job="lost", instance="a"}', values: 1 0x9}
      - {series: 'tumbler_voters{job="lost", instance="a"}', values: 3x9}
      - {series: 'tumbler_has_leader{job="split", instance="a"}', values: 0x9}
      - {series: 'tumbler_has_leader{job="split", instance="b"}', values: 1x30}
      - {series: 'tumbler_voters{job="split", instance="a"}', values: 3x9}
      - {series: 'tumbler_has_leader{job="new", instance="a"}', values: 0x9}
      - {series: 'tumbler_voters{job="new", instance="a"}', values: 0x9}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerNoLeader", alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerNoLeader", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{job="lost"}', value: 1}]

  - name: a node is missing, and none can be spared
    interval: 1m
    input_series:
      - {series: 'tumbler_voters_alive{job="1-of-1", instance="a"}', values: 1x9}
      - {series: 'tumbler_voters{job="1-of-1", instance="a"}', values: 1x9}
      - {series: 'tumbler_has_leader{job="1-of-1", instance="a"}', values: 1x30}
      - {series: 'tumbler_voters_alive{job="2-of-2", instance="a"}', values: 2x9}
      - {series: 'tumbler_voters{job="2-of-2", instance="a"}', values: 2x9}
      - {series: 'tumbler_has_leader{job="2-of-2", instance="a"}', values: 1x30}
      - {series: 'tumbler_voters_alive{job="2-of-3", instance="a"}', values: 2x9}
      - {series: 'tumbler_voters{job="2-of-3", instance="a"}', values: 3x9}
      - {series: 'tumbler_has_leader{job="2-of-3", instance="a"}', values: 1x30}
      - {series: 'tumbler_voters_alive{job="3-of-3", instance="a"}', values: 3x9}
      - {series: 'tumbler_voters{job="3-of-3", instance="a"}', values: 3x9}
      - {series: 'tumbler_has_leader{job="3-of-3", instance="a"}', values: 1x30}
      - {series: 'tumbler_voters_alive{job="3-of-4", instance="a"}', values: 3x9}
      - {series: 'tumbler_voters{job="3-of-4", instance="a"}', values: 4x9}
      - {series: 'tumbler_has_leader{job="3-of-4", instance="a"}', values: 1x30}
      - {series: 'tumbler_voters_alive{job="3-of-5", instance="a"}', values: 3x9}
      - {series: 'tumbler_voters{job="3-of-5", instance="a"}', values: 5x9}
      - {series: 'tumbler_has_leader{job="3-of-5", instance="a"}', values: 1x30}
      - {series: 'tumbler_voters_alive{job="4-of-5", instance="a"}', values: 4x9}
      - {series: 'tumbler_voters{job="4-of-5", instance="a"}', values: 5x9}
      - {series: 'tumbler_has_leader{job="4-of-5", instance="a"}', values: 1x30}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerQuorumAtRisk", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerQuorumAtRisk", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{job="2-of-3"}', value: 1}, {labels: '{job="3-of-4"}', value: 1}, {labels: '{job="3-of-5"}', value: 1}]

  - name: node c is cut off, and its own view does not count
    interval: 1m
    input_series:
      - {series: 'tumbler_has_leader{job="t", instance="a"}', values: 1x30}
      - {series: 'tumbler_has_leader{job="t", instance="c"}', values: 0x9}
      - {series: 'tumbler_unit_missing{job="t", instance="a", unit="1"}', values: 0x9}
      - {series: 'tumbler_unit_missing{job="t", instance="a", unit="3"}', values: 1x9}
      - {series: 'tumbler_unit_missing{job="t", instance="c", unit="1"}', values: 1x9}
      - {series: 'tumbler_unit_missing{job="t", instance="c", unit="3"}', values: 0x9}
    promql_expr_test:
      - expr: count by (unit) (ALERTS{alertname="TumblerUnitMissing", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (unit) (ALERTS{alertname="TumblerUnitMissing", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{unit="3"}', value: 1}]

  - name: one receiver is down, and the other catches up
    interval: 1m
    input_series:
      - {series: 'tumbler_has_leader{job="t", instance="a"}', values: 1x30}
      - {series: 'tumbler_webhook_waiting{job="t", instance="a", webhook="1"}', values: 1+1x30}
      - {series: 'tumbler_webhook_waiting{job="t", instance="a", webhook="2"}', values: 3x20 0 1x9}
    promql_expr_test:
      - expr: count by (webhook) (ALERTS{alertname="TumblerWebhookStuck", alertstate="firing"})
        eval_time: 29m
        exp_samples: []
      - expr: count by (webhook) (ALERTS{alertname="TumblerWebhookStuck", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{webhook="1"}', value: 1}]

  - name: a key stays damaged, and another is repaired at once
    interval: 1m
    input_series:
      - {series: 'tumbler_blobs_undecryptable{job="damaged", instance="a"}', values: 0 1x9}
      - {series: 'tumbler_blobs_undecryptable{job="damaged", instance="b"}', values: 0x9}
      - {series: 'tumbler_blobs_undecryptable{job="repaired", instance="a"}', values: 0 1 0x9}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerKeyUndecryptable", alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerKeyUndecryptable", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{job="damaged"}', value: 1}]

  - name: a key is in quarantine
    interval: 1m
    input_series:
      - {series: 'tumbler_has_leader{job="t", instance="a"}', values: 1x30}
      - {series: 'tumbler_blobs_quarantined{job="t", instance="a"}', values: 1x9}
      - {series: 'tumbler_has_leader{job="clean", instance="a"}', values: 1x30}
      - {series: 'tumbler_blobs_quarantined{job="clean", instance="a"}', values: 0x9}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerKeyQuarantined", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerKeyQuarantined", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{job="t"}', value: 1}]

  - name: a rotation stalls; the others are slow, paused, blocked, complete, or seen by a node that is cut off
    interval: 1m
    input_series:
      - {series: 'tumbler_rotation_state{job="stalled", instance="a", state="loading"}', values: 1x30}
      - {series: 'tumbler_rotation_keys_rewrapped{job="stalled", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_keys_verified{job="stalled", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_waits_for_people{job="stalled", instance="a"}', values: 0x30}
      - {series: 'tumbler_has_leader{job="stalled", instance="a"}', values: 1x30}
      - {series: 'tumbler_rotation_state{job="slow", instance="a", state="rewrapping"}', values: 1x30}
      - {series: 'tumbler_rotation_keys_rewrapped{job="slow", instance="a"}', values: 0x9 1x9 2x9}
      - {series: 'tumbler_rotation_keys_verified{job="slow", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_waits_for_people{job="slow", instance="a"}', values: 0x30}
      - {series: 'tumbler_has_leader{job="slow", instance="a"}', values: 1x30}
      - {series: 'tumbler_rotation_state{job="verifying", instance="a", state="verifying"}', values: 1x30}
      - {series: 'tumbler_rotation_keys_rewrapped{job="verifying", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_keys_verified{job="verifying", instance="a"}', values: 0+1x30}
      - {series: 'tumbler_rotation_waits_for_people{job="verifying", instance="a"}', values: 0x30}
      - {series: 'tumbler_has_leader{job="verifying", instance="a"}', values: 1x30}
      - {series: 'tumbler_rotation_state{job="paused", instance="a", state="rewrapping"}', values: 1x30}
      - {series: 'tumbler_rotation_keys_rewrapped{job="paused", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_keys_verified{job="paused", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_waits_for_people{job="paused", instance="a"}', values: 1x30}
      - {series: 'tumbler_has_leader{job="paused", instance="a"}', values: 1x30}
      - {series: 'tumbler_rotation_state{job="blocked", instance="a", state="blocked"}', values: 1x30}
      - {series: 'tumbler_rotation_keys_rewrapped{job="blocked", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_keys_verified{job="blocked", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_waits_for_people{job="blocked", instance="a"}', values: 0x30}
      - {series: 'tumbler_has_leader{job="blocked", instance="a"}', values: 1x30}
      - {series: 'tumbler_rotation_state{job="complete", instance="a", state="complete"}', values: 1x30}
      - {series: 'tumbler_rotation_keys_rewrapped{job="complete", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_keys_verified{job="complete", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_waits_for_people{job="complete", instance="a"}', values: 0x30}
      - {series: 'tumbler_has_leader{job="complete", instance="a"}', values: 1x30}
      - {series: 'tumbler_rotation_state{job="cut-off", instance="a", state="loading"}', values: 1x30}
      - {series: 'tumbler_rotation_keys_rewrapped{job="cut-off", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_keys_verified{job="cut-off", instance="a"}', values: 0x30}
      - {series: 'tumbler_rotation_waits_for_people{job="cut-off", instance="a"}', values: 0x30}
      - {series: 'tumbler_has_leader{job="cut-off", instance="a"}', values: 0x30}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerRotationStalled", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerRotationStalled", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{job="stalled"}', value: 1}]
      - expr: count by (job) (ALERTS{alertname="TumblerRotationStalled", alertstate="firing"})
        eval_time: 29m
        exp_samples: [{labels: '{job="stalled"}', value: 1}]
      - expr: count by (job) (ALERTS{alertname="TumblerRotationBlocked", alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerRotationBlocked", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{job="blocked"}', value: 1}]

  - name: for a day, nobody continues a rotation, and no node has a schedule for backups
    interval: 1m
    input_series:
      - {series: 'tumbler_has_leader{job="t", instance="a"}', values: 1x1440}
      - {series: 'tumbler_rotation_waits_for_people{job="t", instance="a"}', values: 1x1440}
      - {series: 'tumbler_serves_keys{job="t", instance="a"}', values: 1x1440}
      - {series: 'tumbler_serves_keys{job="new", instance="a"}', values: 0x1440}
      - {series: 'tumbler_serves_keys{job="saved", instance="a"}', values: 1x1440}
      - {series: 'tumbler_backup_interval_seconds{job="saved", instance="b"}', values: 86400x1440}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerRotationWaitsForPeople", alertstate="firing"})
        eval_time: 1439m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerRotationWaitsForPeople", alertstate="firing"})
        eval_time: 1440m
        exp_samples: [{labels: '{job="t"}', value: 1}]
      - expr: count by (job) (ALERTS{alertname="TumblerNoBackupSchedule", alertstate="firing"})
        eval_time: 1439m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerNoBackupSchedule", alertstate="firing"})
        eval_time: 1440m
        exp_samples: [{labels: '{job="t"}', value: 1}]

  - name: nodes are down; a restart and other programs do not count
    interval: 1m
    input_series:
      - {series: 'up{job="tumbler", instance="a"}', values: 0x9}
      - {series: 'up{job="tumbler", instance="b"}', values: 1 0 0 1x9}
      - {series: 'up{job="tumbler", instance="c"}', values: 1x9}
      - {series: 'up{job="tumbler-gone", instance="d"}', values: 0x9}
      - {series: 'up{job="other", instance="e"}', values: 0x9}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TumblerNodeDown", alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerNodeDown", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="d"}', value: 1}]
      - expr: count by (job) (ALERTS{alertname="TumblerAllNodesDown", alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerAllNodesDown", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{job="tumbler-gone"}', value: 1}]

  - name: node a has every trouble, and node b has none
    interval: 1m
    input_series:
      - {series: 'tumbler_ready{job="t", instance="a"}', values: 0x10}
      - {series: 'tumbler_ready{job="t", instance="b"}', values: 0 0 1x9}
      - {series: 'tumbler_audit_writable{job="t", instance="a"}', values: 0x10}
      - {series: 'tumbler_audit_writable{job="t", instance="b"}', values: 1x10}
      - {series: 'tumbler_disk_low{job="t", instance="a"}', values: 1x10}
      - {series: 'tumbler_disk_low{job="t", instance="b"}', values: 0x10}
      - {series: 'tumbler_clock_ahead_seconds{job="t", instance="a"}', values: -6x10}
      - {series: 'tumbler_clock_ahead_seconds{job="t", instance="b"}', values: 4x10}
      - {series: 'tumbler_log_dropped_lines_total{job="t", instance="a"}', values: 0 0 7x30}
      - {series: 'tumbler_log_dropped_lines_total{job="t", instance="b"}', values: 7x30}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TumblerNodeNotReady", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerNodeNotReady", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{instance="a"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="TumblerAuditLogUnwritable", alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerAuditLogUnwritable", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{instance="a"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="TumblerDiskLow", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerDiskLow", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{instance="a"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="TumblerClockWrong", alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerClockWrong", alertstate="firing"})
        eval_time: 10m
        exp_samples: [{labels: '{instance="a"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="TumblerLogLinesDropped", alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerLogLinesDropped", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: '{instance="a"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="TumblerLogLinesDropped", alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  - name: 6% of the requests fail on node a, and 4% on node b; on node c the callers make mistakes
    interval: 1m
    input_series:
      - {series: 'tumbler_requests_total{job="t", instance="a", api="keys", code="200"}', values: 0+94x20}
      - {series: 'tumbler_requests_total{job="t", instance="a", api="grep11", code="503"}', values: 0+3x20}
      - {series: 'tumbler_requests_total{job="t", instance="a", api="kmip", code="503"}', values: 0+3x20}
      - {series: 'tumbler_requests_total{job="t", instance="b", api="keys", code="200"}', values: 0+96x20}
      - {series: 'tumbler_requests_total{job="t", instance="b", api="keys", code="500"}', values: 0+4x20}
      - {series: 'tumbler_requests_total{job="t", instance="c", api="keys", code="404"}', values: 0+50x20}
      - {series: 'tumbler_requests_total{job="t", instance="c", api="keys", code="499"}', values: 0+50x20}
      - {series: 'tumbler_requests_total{job="t", instance="c", api="keys", code="501"}', values: 0+50x20}
      - {series: 'tumbler_requests_total{job="t", instance="c", api="admin", code="503"}', values: 0+50x20}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TumblerRequestsFail", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerRequestsFail", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - name: certificates expire in 6, 8, 29 and 31 days
    interval: 1m
    input_series:
      - {series: 'tumbler_certificate_expiry_timestamp_seconds{job="t", instance="a", certificate="node"}', values: 518400x60}
      - {series: 'tumbler_certificate_expiry_timestamp_seconds{job="t", instance="b", certificate="node"}', values: 691200x60}
      - {series: 'tumbler_certificate_expiry_timestamp_seconds{job="t", instance="c", certificate="ca"}', values: 2505600x60}
      - {series: 'tumbler_certificate_expiry_timestamp_seconds{job="t", instance="d", certificate="node"}', values: 2678400x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TumblerCertificateDue", alertstate="firing"})
        eval_time: 59m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerCertificateDue", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{labels: '{instance="a"}', value: 1}, {labels: '{instance="b"}', value: 1}, {labels: '{instance="c"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="TumblerCertificateExpiring", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerCertificateExpiring", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - name: the sealing token of node a is due, and an agent replaces that of node b in time
    interval: 1m
    input_series:
      - {series: 'tumbler_sealing_token_due{job="t", instance="a"}', values: 1x5}
      - {series: 'tumbler_sealing_token_due{job="t", instance="b"}', values: 1 1 0 0 0 0}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TumblerSealingTokenDue", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerSealingTokenDue", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - name: with a backup each hour, node a misses one, and node b does not
    interval: 1m
    input_series:
      - {series: 'tumbler_backup_interval_seconds{job="t", instance="a"}', values: 3600x130}
      - {series: 'tumbler_backup_last_success_timestamp_seconds{job="t", instance="a"}', values: 0x130}
      - {series: 'tumbler_backup_interval_seconds{job="t", instance="b"}', values: 3600x130}
      - {series: 'tumbler_backup_last_success_timestamp_seconds{job="t", instance="b"}', values: 0x60 3600x60 7200x9}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TumblerBackupDue", alertstate="firing"})
        eval_time: 120m
        exp_samples: []
      - expr: count by (instance) (ALERTS{alertname="TumblerBackupDue", alertstate="firing"})
        eval_time: 121m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - name: the bucket of node a fails, so that new keys stay unsaved; job daily has no limit, and job sound keeps it
    interval: 1m
    input_series:
      - {series: 'tumbler_backup_bucket_failing{job="t", instance="a"}', values: 1x20}
      - {series: 'tumbler_backup_bucket_failing{job="sound", instance="b"}', values: 1x10 0x9}
      - {series: 'tumbler_unsaved_keys_age_seconds{job="t", instance="a", place="bucket"}', values: 0+60x20}
      - {series: 'tumbler_unsaved_keys_max_age_seconds{job="t", instance="a", place="bucket"}', values: 60x20}
      - {series: 'tumbler_unsaved_keys_age_seconds{job="daily", instance="c", place="any"}', values: 0+60x20}
      - {series: 'tumbler_unsaved_keys_max_age_seconds{job="daily", instance="c", place="any"}', values: 0x20}
      - {series: 'tumbler_unsaved_keys_age_seconds{job="sound", instance="b", place="any"}', values: 40x20}
      - {series: 'tumbler_unsaved_keys_max_age_seconds{job="sound", instance="b", place="any"}', values: 60x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerKeysUnsaved", alertstate="firing"})
        eval_time: 6m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerKeysUnsaved", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{job="t"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="TumblerBucketFailing", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{instance="a"}', value: 1}]

  - name: node a has a backup of another history and an unsaved deletion, and node b cannot check an old backup
    interval: 1m
    input_series:
      - {series: 'tumbler_backup_findings{job="t", instance="a", kind="other_history"}', values: 1x20}
      - {series: 'tumbler_backup_findings{job="t", instance="b", kind="damaged"}', values: 0x20}
      - {series: 'tumbler_backup_findings{job="t", instance="b", kind="unchecked"}', values: 1x20}
      - {series: 'tumbler_unsaved_keys_age_seconds{job="t", instance="a", place="any"}', values: 0x20}
      - {series: 'tumbler_unsaved_changes_age_seconds{job="t", instance="a", place="any"}', values: 0+60x20}
      - {series: 'tumbler_unsaved_keys_max_age_seconds{job="t", instance="a", place="any"}', values: 10x20}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="TumblerBackupNeedsAttention", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{instance="a"}', value: 1}]
      - expr: count by (job) (ALERTS{alertname="TumblerKeysUnsaved", alertstate="firing"})
        eval_time: 7m
        exp_samples: [{labels: '{job="t"}', value: 1}]

  - name: a master key passes its limit after 10 minutes, one has no limit, and one node is cut off
    interval: 1m
    input_series:
      - {series: 'tumbler_master_key_age_seconds{job="old", instance="a"}', values: 0+60x20}
      - {series: 'tumbler_master_key_max_age_seconds{job="old", instance="a"}', values: 600x20}
      - {series: 'tumbler_has_leader{job="old", instance="a"}', values: 1x20}
      - {series: 'tumbler_master_key_age_seconds{job="unlimited", instance="a"}', values: 0+60x20}
      - {series: 'tumbler_master_key_max_age_seconds{job="unlimited", instance="a"}', values: 0x20}
      - {series: 'tumbler_has_leader{job="unlimited", instance="a"}', values: 1x20}
      - {series: 'tumbler_master_key_age_seconds{job="cut off", instance="a"}', values: 0+60x20}
      - {series: 'tumbler_master_key_max_age_seconds{job="cut off", instance="a"}', values: 600x20}
      - {series: 'tumbler_has_leader{job="cut off", instance="a"}', values: 0x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerMasterKeyTooOld", alertstate="firing"})
        eval_time: 15m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerMasterKeyTooOld", alertstate="firing"})
        eval_time: 16m
        exp_samples: [{labels: '{job="old"}', value: 1}]

  - name: nodes could not start again; one only for three minutes, and one belongs to no cluster
    interval: 1m
    input_series:
      - {series: 'tumbler_can_start{job="1-of-3", instance="a"}', values: 0x9}
      - {series: 'tumbler_can_start{job="1-of-3", instance="b"}', values: 0x2 1x6}
      - {series: 'tumbler_voters{job="1-of-3", instance="a"}', values: 3x9}
      - {series: 'tumbler_can_start{job="2-of-4", instance="a"}', values: 0x9}
      - {series: 'tumbler_can_start{job="2-of-4", instance="c"}', values: 0x9}
      - {series: 'tumbler_voters{job="2-of-4", instance="a"}', values: 4x9}
      - {series: 'tumbler_can_start{job="new", instance="a"}', values: 0x9}
      - {series: 'tumbler_voters{job="new", instance="a"}', values: 0x9}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerNodeCannotStart", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (job, instance) (ALERTS{alertname="TumblerNodeCannotStart", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{job="1-of-3", instance="a"}', value: 1}, {labels: '{job="2-of-4", instance="a"}', value: 1}, {labels: '{job="2-of-4", instance="c"}', value: 1}, {labels: '{job="new", instance="a"}', value: 1}]
      - expr: count by (job) (ALERTS{alertname="TumblerClusterCannotStart", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerClusterCannotStart", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{job="2-of-4"}', value: 1}]

  - name: a cluster has no recovery unit; in another only a node that is cut off thinks so
    interval: 1m
    input_series:
      - {series: 'tumbler_recovery_units{job="none", instance="a"}', values: 0x70}
      - {series: 'tumbler_has_leader{job="none", instance="a"}', values: 1x70}
      - {series: 'tumbler_recovery_units{job="split", instance="a"}', values: 0x70}
      - {series: 'tumbler_has_leader{job="split", instance="a"}', values: 0x70}
      - {series: 'tumbler_recovery_units{job="split", instance="b"}', values: 1x70}
      - {series: 'tumbler_has_leader{job="split", instance="b"}', values: 1x70}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerNoRecoveryUnit", alertstate="firing"})
        eval_time: 59m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerNoRecoveryUnit", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{labels: '{job="none"}', value: 1}]

  - name: managed keys stay out of sync; others are synced after 10 minutes, or seen by a node that is cut off
    interval: 1m
    input_series:
      - {series: 'tumbler_managed_keys_out_of_sync{job="stuck", instance="a"}', values: 2x20}
      - {series: 'tumbler_has_leader{job="stuck", instance="a"}', values: 1x20}
      - {series: 'tumbler_managed_keys_out_of_sync{job="synced", instance="a"}', values: 2x9 0x10}
      - {series: 'tumbler_has_leader{job="synced", instance="a"}', values: 1x20}
      - {series: 'tumbler_managed_keys_out_of_sync{job="cut off", instance="a"}', values: 2x20}
      - {series: 'tumbler_has_leader{job="cut off", instance="a"}', values: 0x20}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerManagedKeysOutOfSync", alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerManagedKeysOutOfSync", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{job="stuck"}', value: 1}]

  - name: one audit sink falls behind, one lags as syslog does, and one has skipped a file
    interval: 1m
    input_series:
      - {series: 'tumbler_audit_sink_lag_seconds{job="t", instance="a", sink="away"}', values: 0+60x20}
      - {series: 'tumbler_audit_sink_lag_seconds{job="t", instance="a", sink="syslog"}', values: 240x20}
      - {series: 'tumbler_audit_sink_gaps_total{job="t", instance="a", sink="away"}', values: 0x10 1x9}
      - {series: 'tumbler_audit_sink_gaps_total{job="t", instance="a", sink="syslog"}', values: 3x20}
    promql_expr_test:
      - expr: count by (sink) (ALERTS{alertname=~"TumblerAuditSink.*", alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (sink) (ALERTS{alertname="TumblerAuditSinkBehind", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{sink="away"}', value: 1}]
      - expr: count by (sink) (ALERTS{alertname="TumblerAuditSinkGap", alertstate="firing"})
        eval_time: 11m
        exp_samples: [{labels: '{sink="away"}', value: 1}]

  - name: one of two operational nodes is left; another cluster has only one
    interval: 1m
    input_series:
      - {series: 'tumbler_operational_units_ready{job="left", instance="a"}', values: 1x9}
      - {series: 'tumbler_operational_units{job="left", instance="a"}', values: 2x9}
      - {series: 'tumbler_has_leader{job="left", instance="a"}', values: 1x9}
      - {series: 'tumbler_operational_units_ready{job="small", instance="a"}', values: 1x9}
      - {series: 'tumbler_operational_units{job="small", instance="a"}', values: 1x9}
      - {series: 'tumbler_has_leader{job="small", instance="a"}', values: 1x9}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerLastServingNode", alertstate="firing"})
        eval_time: 4m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerLastServingNode", alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{job="left"}', value: 1}]

  - name: a standing order and a bucket have ended; elsewhere only a node that is cut off thinks so
    interval: 1m
    input_series:
      - {series: 'tumbler_standing_order_ended{job="ended", instance="a"}', values: 1x70}
      - {series: 'tumbler_settings_missing{job="ended", instance="a", kind="bucket"}', values: 1x70}
      - {series: 'tumbler_settings_missing{job="ended", instance="a", kind="webhook"}', values: 0x70}
      - {series: 'tumbler_has_leader{job="ended", instance="a"}', values: 1x70}
      - {series: 'tumbler_standing_order_ended{job="split", instance="a"}', values: 1x70}
      - {series: 'tumbler_settings_missing{job="split", instance="a", kind="bucket"}', values: 1x70}
      - {series: 'tumbler_has_leader{job="split", instance="a"}', values: 0x70}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertstate="firing"})
        eval_time: 59m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerStandingOrderEnded", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{labels: '{job="ended"}', value: 1}]
      - expr: count by (job, kind) (ALERTS{alertname="TumblerSettingMissing", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{labels: '{job="ended", kind="bucket"}', value: 1}]

  - name: the link is down; in the others it is up, or a node has an old state
    interval: 1m
    input_series:
      - {series: 'tumbler_site_link_down{job="down", instance="a"}', values: 1x9}
      - {series: 'tumbler_has_leader{job="down", instance="a"}', values: 1x70}
      - {series: 'tumbler_site_link_down{job="up", instance="a"}', values: 0x9}
      - {series: 'tumbler_has_leader{job="up", instance="a"}', values: 1x70}
      - {series: 'tumbler_site_link_down{job="old", instance="a"}', values: 1x9}
      - {series: 'tumbler_has_leader{job="old", instance="a"}', values: 0x70}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerSiteLinkDown", alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerSiteLinkDown", alertstate="firing"})
        eval_time: 1m
        exp_samples: [{labels: '{job="down"}', value: 1}]

  - name: keys depend on one of two sites; in the others there is one site, or a node is cut off
    interval: 1m
    input_series:
      - {series: 'tumbler_site_loss_survives{job="two", instance="a", site="x", what="keys"}', values: 0x70}
      - {series: 'tumbler_site_loss_survives{job="two", instance="a", site="y", what="keys"}', values: 1x70}
      - {series: 'tumbler_has_leader{job="two", instance="a"}', values: 1x70}
      - {series: 'tumbler_site_loss_survives{job="one", instance="a", site="x", what="keys"}', values: 0x70}
      - {series: 'tumbler_has_leader{job="one", instance="a"}', values: 1x70}
      - {series: 'tumbler_site_loss_survives{job="old", instance="a", site="x", what="keys"}', values: 0x70}
      - {series: 'tumbler_site_loss_survives{job="old", instance="a", site="y", what="keys"}', values: 0x70}
      - {series: 'tumbler_has_leader{job="old", instance="a"}', values: 0x70}
    promql_expr_test:
      - expr: count by (job, site) (ALERTS{alertname="TumblerSiteAtRisk", alertstate="firing"})
        eval_time: 59m
        exp_samples: []
      - expr: count by (job, site) (ALERTS{alertname="TumblerSiteAtRisk", alertstate="firing"})
        eval_time: 60m
        exp_samples: [{labels: '{job="two", site="x"}', value: 1}]

  - name: the round trips stay too long; in the other they recover
    interval: 1m
    input_series:
      - {series: 'tumbler_site_timing_problem{job="far", instance="a"}', values: 1x20}
      - {series: 'tumbler_site_timing_problem{job="near", instance="a"}', values: 1x9 0x10}
    promql_expr_test:
      - expr: count by (job) (ALERTS{alertname="TumblerSitesTooFarApart", alertstate="firing"})
        eval_time: 14m
        exp_samples: []
      - expr: count by (job) (ALERTS{alertname="TumblerSitesTooFarApart", alertstate="firing"})
        eval_time: 15m
        exp_samples: [{labels: '{job="far"}', value: 1}]
