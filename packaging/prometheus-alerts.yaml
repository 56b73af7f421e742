# Alert rules for nefia's /metrics. Load them through `rule_files:` in prometheus.yml; the scrape
# job of all nodes of one cluster is called nefia here. docs/reference/metrics.md has the metrics.
# Each `runbook` is a page of the manual, which is installed in share/doc/nefia.
groups:
  - name: nefia
    rules:
      - alert: NefiaNoLeader
        # Nodes that wait for their first cluster have no services yet.
        expr: >
          max by (job) (nefia_has_leader) == 0
          unless min by (job) (min_over_time(nefia_state{state="Uninitialized"}[1d])) == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: No node of {{ $labels.job }} has a leader, so the services are down.
          action: Run `nefia why` on each node.
          runbook: docs/operate/troubleshooting.md#there-is-no-leader

      - alert: NefiaTwoLeaders
        expr: sum by (job) (nefia_is_leader) > 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes of {{ $labels.job }} claim to be the leader (possible split brain)."
          action: Are all of them of one cluster? Compare their terms; the largest is the leader's.
          runbook: docs/operate/troubleshooting.md#a-service-is-down-or-on-the-wrong-node

      - alert: NefiaNodeDown
        expr: up{job="nefia"} == 0 or nefia_up == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          action: See its log; is its daemon running?
          runbook: docs/operate/troubleshooting.md#the-daemon-does-not-start

      - alert: NefiaNotAMember
        expr: nefia_state{state=~"Uninitialized|Removed"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is in no cluster: its state is {{ $labels.state }}."
          action: Run `nefia why` on that node.
          runbook: docs/operate/troubleshooting.md#a-node-does-not-join

      - alert: NefiaNoFailureTolerance
        # One or two voters that all answer have no tolerance by design, which is only a notice.
        expr: nefia_failure_tolerance < 1 and nefia_is_leader == 1 and nefia_healthy == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: If another voter fails, the cluster stops.
          action: Run `nefia cluster members` for who is Unreachable.
          runbook: docs/operate/troubleshooting.md#a-node-does-not-join

      # Each warning of a node's status fires one of the next two alerts, with its code as a label.
      - alert: NefiaUnsafe
        expr: nefia_remarks{level="warning", code=~"entries_lost|state_differs|fencing_failed|split_brain|replaced_cluster_runs"}
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} warns of {{ $labels.code }}: data is lost or differs, or services may run twice."
          action: Run `nefia why` on that node.
          runbook: docs/operate/troubleshooting.md

      - alert: NefiaWarning
        expr: nefia_remarks{level="warning", code!~"entries_lost|state_differs|fencing_failed|split_brain|replaced_cluster_runs"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} warns of {{ $labels.code }}."
          action: Run `nefia why` on that node. To accept it, add the code to ignore_warnings.
          runbook: docs/reference/codes.md

      - alert: NefiaRoleMisplaced
        expr: nefia_remarks{level="fault", code=~"role_vacant|role_contested|role_not_followed"} and on (instance) nefia_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} serves, but is not the one node with the role: {{ $labels.code }}."
          action: Run `nefia why` on that node.
          runbook: docs/reference/codes.md

      - alert: NefiaPeerSilent
        expr: nefia_peer_contact_age_seconds > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The leader has not heard {{ $labels.peer }} for {{ $value | humanizeDuration }}.
          action: Run `nefia why` on that node.
          runbook: docs/operate/troubleshooting.md#a-node-does-not-join

      - alert: NefiaPeerLags
        expr: nefia_peer_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.peer }} is {{ $value }} entries behind the leader."
          action: Look at its disk and at the network to it.
          runbook: docs/operate/troubleshooting.md#failovers-are-slow-or-frequent

      - alert: NefiaApplyLags
        expr: nefia_apply_lag_entries > 10000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} committed entries still to apply."
          action: Look at what its processor does.
          runbook: docs/operate/priority.md

      - alert: NefiaDiskLow
        expr: >
          (nefia_disk_free_bytes < 1073741824 or nefia_disk_free_bytes < 0.1 * nefia_disk_size_bytes)
          unless on (job, instance) nefia_remarks{level="ignored", code="low_disk"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B left for its data."
          action: Make room. Without it the node cannot take part.
          runbook: docs/operate/repair.md#a-full-or-failing-disk

      - alert: NefiaStateNearlyFull
        expr: >
          max by (job) (nefia_state_used_ratio
          unless on (job, instance) nefia_remarks{level="ignored", code="state_nearly_full"}) >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The state of {{ $labels.job }} is {{ $value | humanizePercentage }} full; new work is refused at 100%.
          action: Run `nefia cluster status` for what fills it. Remove tasks, shorten task_retention or raise state_limit.
          runbook: docs/operate/memory.md#when-the-state-is-full

      - alert: NefiaMemberTooSmall
        expr: >
          nefia_memory_usable_bytes < 134217728 + 2 * nefia_state_limit_bytes
          unless on (job, instance) nefia_remarks{level="ignored", code="too_little_memory"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of memory, too little for a full state."
          action: Give it more memory, or lower state_limit on all nodes.
          runbook: docs/operate/memory.md

      - alert: NefiaDiskHangs
        expr: nefia_log_write_age_seconds > 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: A log write on {{ $labels.instance }} has been pending for {{ $value | humanizeDuration }}.
          action: The node cannot vote or lead until it ends. Look at the disk.
          runbook: docs/operate/troubleshooting.md#a-disk-has-stalled

      - alert: NefiaDiskSlow
        expr: histogram_quantile(0.99, rate(nefia_log_write_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The 99th percentile of log writes on {{ $labels.instance }} is {{ $value | humanizeDuration }}.
          action: Every change waits for the disks of a majority. Look at the load on this disk, or use a faster one.
          runbook: docs/operate/troubleshooting.md#a-disk-has-stalled

      - alert: NefiaLoopStalls
        expr: histogram_quantile(0.99, rate(nefia_event_loop_delay_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The event loop of {{ $labels.instance }} is often delayed by {{ $value | humanizeDuration }}.
          action: The machine is overloaded. A leader that is too late loses its lease.
          runbook: docs/operate/priority.md

      - alert: NefiaManyElections
        expr: changes(nefia_term[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} elections within 15 minutes."
          action: "`nefia cluster history` has the reasons."
          runbook: docs/operate/troubleshooting.md#failovers-are-slow-or-frequent

      - alert: NefiaCertificateExpires
        # A certificate with a short life is due only once the node warns of it.
        expr: >
          nefia_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          unless nefia_warnings == 0
          unless on (job, instance) nefia_remarks{level="ignored", code=~"certificate_expiring|certificate_expired"}
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}.
          action: Run `nefia why` on that node, and renew the certificate.
          runbook: docs/operate/certificates.md#renewal

      - alert: NefiaServiceDown
        expr: >
          (nefia_service_running == 0 unless nefia_service_wanted == 0 unless nefia_service_awaits_jobs == 1)
          and on (job, instance) nefia_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Service {{ $labels.service }} is down on the leader {{ $labels.instance }}.
          action: Run `nefia why` there for its last error.
          runbook: docs/operate/troubleshooting.md#a-service-is-down-or-on-the-wrong-node

      - alert: NefiaDeadTasks
        expr: delta(nefia_queue_tasks{state="dead"}[15m]) > 0 and on (instance) nefia_is_leader == 1
        labels: {severity: warning}
        annotations:
          summary: Tasks of the queue {{ $labels.queue }} have used up their attempts.
          action: Run `nefia queue list --state dead --queue {{ $labels.queue }}`.
          runbook: docs/guides/queue.md#failed-tasks
