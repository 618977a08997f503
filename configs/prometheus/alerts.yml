# Alert rules for Prometheus. Each cluster is one job, whose name begins with "tumbler".
# critical: programs cannot use keys, or one more failure stops the service; call somebody.
# warning: look at it on the same day.
#
# Rules about the whole cluster use only nodes that know a leader. A node that is cut off has an old
# state, and thinks that all others are gone.
groups:
  - name: tumbler-cluster
    rules:
      - alert: TumblerNoLeader
        expr: max by (job) (tumbler_has_leader) == 0 and max by (job) (tumbler_voters) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader, and serves no keys"
          description: Start the nodes that are down, and check the network between the nodes. More than half must run. `tumbler cluster status` shows which are missing.

      - alert: TumblerQuorumAtRisk
        expr: |
          max by (job) (
            tumbler_voters_alive < tumbler_voters
            and tumbler_voters_alive - 1 <= tumbler_voters / 2
            and tumbler_has_leader == 1
          )
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} stops if one more node fails"
          description: Stop no other node. Start those that `tumbler cluster status` shows as down, or replace them if they are lost (docs/operate/nodes.md).

      - alert: TumblerLastServingNode
        expr: max by (job) (tumbler_operational_units_ready == 1 and tumbler_operational_units > 1 and tumbler_has_leader == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Only one node of {{ $labels.job }} still serves keys"
          description: Do not stop it. `tumbler cluster status` says what the other operational nodes need.

      - alert: TumblerSiteLinkDown
        expr: max by (job) (tumbler_site_link_down == 1 and tumbler_has_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No second site confirms the changes of {{ $labels.job }}"
          description: Changes are refused, or only one site has them. Start the nodes at the other site, or repair the network. `tumbler cluster sites` says what to do if the site is lost.

      - alert: TumblerSiteAtRisk
        expr: |
          max by (job, site) (tumbler_site_loss_survives{what=~"service|keys|master_key"} == 0 and on (job, instance) tumbler_has_leader == 1)
          and on (job) count by (job) (count by (job, site) (tumbler_site_loss_survives)) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} may need a backup if site {{ $labels.site }} is lost"
          description: "`tumbler cluster sites` says what would be lost, and what to change."

      - alert: TumblerSitesTooFarApart
        expr: max by (job) (tumbler_site_timing_problem == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The leases or timeouts of {{ $labels.job }} do not fit the round trips between its sites"
          description: "`tumbler cluster sites` names the nodes, and says what to change."

      - alert: TumblerStandingOrderEnded
        expr: max by (job) (tumbler_standing_order_ended == 1 and tumbler_has_leader == 1)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The master key of {{ $labels.job }} no longer rotates automatically"
          description: Sign a new order with `tumbler tke standing-order create`. If the end is intended, run `tumbler cluster accept standing-order`.

      - alert: TumblerSettingMissing
        expr: max by (job, kind) (tumbler_settings_missing > 0 and on (job, instance) tumbler_has_leader == 1)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} lacks a setting that a node had: {{ $labels.kind }}"
          description: "`tumbler cluster status` names the node, and says how to get the setting back, or how to accept its removal."

      - alert: TumblerUnitMissing
        expr: max by (job, unit) (tumbler_unit_missing == 1 and on (job, instance) tumbler_has_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The node of crypto unit {{ $labels.unit }} does not answer other nodes of {{ $labels.job }}"
          description: No rotation can start without it. Start the node, or check its network. If it is lost, replace it (docs/operate/nodes.md).

      - alert: TumblerClusterCannotStart
        expr: 2 * count by (job) (tumbler_can_start == 0) >= max by (job) (tumbler_voters > 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} would not survive a power failure"
          description: >-
            Half of its nodes or more could not start again. Stop no node. `tumbler cluster status` says what
            each one needs. See "A node could not start again" in docs/operate/troubleshooting.md.

      # Delete this rule if the cluster has no recovery unit on purpose.
      - alert: TumblerNoRecoveryUnit
        expr: max by (job) (tumbler_recovery_units == 0 and tumbler_has_leader == 1)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has no recovery unit"
          description: No unit keeps retired master keys. Add a recovery node (docs/operate/nodes.md).

      - alert: TumblerWebhookStuck
        expr: max by (job, webhook) (tumbler_webhook_waiting > 0 and on (job, instance) tumbler_has_leader == 1)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Webhook {{ $labels.webhook }} of {{ $labels.job }} is not receiving its notifications"
          description: "`tumbler notifications webhooks` says why. Repair the receiver. The cluster keeps trying."

  - name: tumbler-keys
    rules:
      - alert: TumblerKeyUndecryptable
        expr: max by (job) (tumbler_blobs_undecryptable) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A node of {{ $labels.job }} cannot decrypt a key"
          description: >-
            The key is damaged on the disk. Keep all backups. The metric tumbler_blobs_undecryptable names the node, and `tumbler tke auto-mk-rotate --dry-run` with its
            address names the key. A rotation repairs the key if another node has a good copy. Otherwise see "A rotation is blocked" in docs/operate/troubleshooting.md.

      - alert: TumblerKeyQuarantined
        expr: max by (job) (tumbler_blobs_quarantined > 0 and tumbler_has_leader == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has keys in quarantine, which programs cannot use"
          description: Import their material again with `tumbler kms key restore`, or delete and purge them. See "A rotation is blocked" in docs/operate/troubleshooting.md.

      - alert: TumblerManagedKeysOutOfSync
        expr: max by (job) (tumbler_managed_keys_out_of_sync > 0 and tumbler_has_leader == 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has managed keys that stay out of sync with their keystores"
          description: >-
            `tumbler key list --out-of-sync` lists those of a vault, and `tumbler key show KEY` says why.
            See "A keystore does not follow its vault" in docs/operate/troubleshooting.md.

      # Fires only if a node has keys.max_master_key_age in its configuration.
      - alert: TumblerMasterKeyTooOld
        expr: |
          max by (job) (
            tumbler_master_key_age_seconds > (tumbler_master_key_max_age_seconds > 0)
            and tumbler_has_leader == 1
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The master key of {{ $labels.job }} is older than keys.max_master_key_age allows"
          description: Rotate it (docs/operate/rotation.md). If it should have rotated automatically, look at `tumbler notifications list`.

      - alert: TumblerRotationStalled
        expr: |
          max by (job, state) (
            tumbler_rotation_state{state!~"none|complete|cancelled|blocked"}
            and on (job, instance) (
              changes(tumbler_rotation_keys_rewrapped[5m]) + changes(tumbler_rotation_keys_verified[5m]) == 0
              and tumbler_rotation_waits_for_people == 0
              and tumbler_has_leader == 1
            )
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The master key rotation of {{ $labels.job }} is stalled in the state {{ $labels.state }}"
          description: "`tumbler tke rotation status` shows what it waits for. Usually a node is down, or a disk is nearly full. See docs/operate/troubleshooting.md."

      - alert: TumblerRotationBlocked
        expr: max by (job) (tumbler_rotation_state{state="blocked"} and on (job, instance) tumbler_has_leader == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The master key rotation of {{ $labels.job }} is blocked by keys that no running node can decrypt"
          description: Start the nodes that are down, or cancel the rotation, or quarantine the keys. See "A rotation is blocked" in docs/operate/troubleshooting.md.

      - alert: TumblerRotationWaitsForPeople
        expr: max by (job) (tumbler_rotation_waits_for_people == 1 and tumbler_has_leader == 1)
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "The master key rotation of {{ $labels.job }} is paused, or waits for key parts or signatures"
          description: "`tumbler tke rotation status` shows what it waits for. Continue the rotation, or cancel it."

  - name: tumbler-nodes
    rules:
      - alert: TumblerNodeDown
        expr: up{job=~"tumbler.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus gets no metrics from {{ $labels.instance }}"
          description: Start the node; its log says why it has stopped. If it runs, check listen.health_host, the firewall, and whether its certificate has expired.

      - alert: TumblerAllNodesDown
        expr: max by (job) (up{job=~"tumbler.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus gets no metrics from any node of {{ $labels.job }}"
          description: Run `tumbler cluster status`, and start the nodes. If they run, check the network, and whether their certificates have expired.

      - alert: TumblerNodeNotReady
        expr: tumbler_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is running, but is not ready"
          description: "`tumbler cluster status` shows the reason, and so does /readyz if you ask on the node itself."

      - alert: TumblerNodeCannotStart
        expr: tumbler_can_start == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} runs, but could not start again"
          description: >-
            Do not stop it. `tumbler cluster status` and its log say what it needs.
            See "A node could not start again" in docs/operate/troubleshooting.md.

      # The node decides what "soon" is, since the token of an agent always ends within hours.
      - alert: TumblerSealingTokenDue
        expr: tumbler_sealing_token_due == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The token of {{ $labels.instance }} for its transit engine may end soon"
          description: >-
            After that the node cannot start. Put a new token into sealing.transit.token_file
            (docs/operate/sealing.md). The node needs no restart.

      # 501 is the answer to a feature that Tumbler does not have.
      - alert: TumblerRequestsFail
        expr: |
          sum by (job, instance) (rate(tumbler_requests_total{api=~"keys|grep11|kmip", code=~"5..", code!="501"}[5m]))
          / sum by (job, instance) (rate(tumbler_requests_total{api=~"keys|grep11|kmip"}[5m])) > 0.05
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "More than 5% of the requests for keys fail on {{ $labels.instance }}"
          description: The log of the node has the errors. Send programs to the other nodes, and run `tumbler cluster status`.

      - alert: TumblerAuditLogUnwritable
        expr: tumbler_audit_writable == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its audit log, and rejects calls"
          description: Check the disk, and the directory audit in data_dir. See the node log for the reason. The node continues automatically.

      - alert: TumblerAuditSinkBehind
        expr: tumbler_audit_sink_lag_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The audit sink {{ $labels.sink }} of {{ $labels.instance }} is more than 5 minutes behind"
          description: See the node log for the reason. Repair the receiver. The node keeps trying, and then sends what the receiver lacks (docs/operate/audit-sinks.md).

      - alert: TumblerAuditSinkGap
        expr: increase(tumbler_audit_sink_gaps_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The audit sink {{ $labels.sink }} of {{ $labels.instance }} has skipped a part of the audit log"
          description: Files were removed, moved or damaged before they were sent. The log of the node names them. If you still have them, keep them with the receiver's copy.

      - alert: TumblerDiskLow
        expr: tumbler_disk_low == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full"
          description: The node accepts no new keys, and rotations stop. Free up space. For instance, move old files of the audit log to another machine (docs/operate/audit.md).

      - alert: TumblerClockWrong
        expr: abs(tumbler_clock_ahead_seconds) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from those of the other nodes"
          description: Compare it with a clock that you trust, set the wrong one, and let NTP keep it right.

      - alert: TumblerLogLinesDropped
        expr: increase(tumbler_log_dropped_lines_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is dropping log lines"
          description: Check the program that reads the node's standard error, such as journald, and its disk. The audit log is not affected.

  - name: tumbler-certificates-and-backups
    rules:
      - alert: TumblerCertificateDue
        expr: tumbler_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in less than 30 days"
          description: Renew it with `tumbler pki renew` or at your own CA, and copy it to the node (docs/operate/certificates.md). The node needs no restart.

      - alert: TumblerCertificateExpiring
        expr: tumbler_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires in less than 7 days"
          description: Then nobody can connect to the node. Renew it with `tumbler pki renew` or at your own CA, and copy it to the node (docs/operate/certificates.md).

      # Also fires if the node has never made a backup.
      - alert: TumblerBackupDue
        expr: time() - tumbler_backup_last_success_timestamp_seconds > 1.5 * tumbler_backup_interval_seconds
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has missed a scheduled backup"
          description: "`tumbler cluster status` and the log of the node say why. Check that the directory backup.to exists, can be written, and has space."

      - alert: TumblerKeysUnsaved
        expr: max by (job) (tumbler_unsaved_keys_age_seconds > (tumbler_unsaved_keys_max_age_seconds > 0) or tumbler_unsaved_changes_age_seconds > (tumbler_unsaved_keys_max_age_seconds > 0))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "New keys or other changes of {{ $labels.job }} are in no backup, or in no bucket"
          description: A total loss would cost these keys. `tumbler cluster status` says how many there are, and which node or bucket has trouble.

      - alert: TumblerBackupNeedsAttention
        expr: max without (kind) (tumbler_backup_findings{kind=~"other_history|damaged"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a backup that is damaged, or that has changes which the cluster lacks"
          description: "`tumbler cluster status` names the backup, and says what to do. Some keys may exist only there."

      - alert: TumblerBucketFailing
        expr: tumbler_backup_bucket_failing == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot copy its backups to its bucket"
          description: "`tumbler cluster status` has the reason. Until it is corrected, copy the backups to another machine yourself."

      # Delete this rule if a program of your own runs `tumbler cluster backup save`.
      - alert: TumblerNoBackupSchedule
        expr: max by (job) (tumbler_serves_keys) == 1 unless on (job) tumbler_backup_interval_seconds
        for: 1d
        labels: {severity: warning}
        annotations:
          summary: "No running node of {{ $labels.job }} makes backups"
          description: Add `backup` to the configuration of a node, and start it again (docs/operate/backup-and-restore.md).
