# The rules of every agent. To change one, list it under `disable-rules` in alerts.yaml and put a copy into rules/.
groups:
  - name: availability
    interval: 5s
    rules:
      - alert: NodeDown
        expr: max by (instance) (label_replace(max by (peer) (cantal_peer_down), "instance", "$1", "peer", "(.*)"))
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is down or unreachable"
          command: manor status

  - name: services
    rules:
      - alert: TargetDown
        expr: up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot scrape {{ $labels.job }} at {{ $labels.target }}"
      - alert: ManorProblem # the excluded kinds have rules of their own
        expr: >-
          max by (kind, role, node, severity)
          (manor_problem{kind!~"node_dead|disk_full|memory_low"}) == 1
        for: 1m
        keep_firing_for: 1m # the series has a gap while the leader changes
        annotations:
          summary: >-
            {{ $labels.kind }}{{ with $labels.role }} in role {{ . }}{{ end }}{{ with $labels.node }} on {{ . }}{{ end }};
            see `manor status`

  - name: machines
    interval: 30s
    rules:
      # As in df, reserved blocks are neither used nor available.
      - alert: DiskAlmostFull
        expr: >-
          node_filesystem_avail_bytes
          / (node_filesystem_size_bytes - node_filesystem_free_bytes + node_filesystem_avail_bytes) < 0.05
          and node_filesystem_readonly == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} free"
      - alert: DiskFillingUp
        expr: >-
          node_filesystem_avail_bytes
          / (node_filesystem_size_bytes - node_filesystem_free_bytes + node_filesystem_avail_bytes) < 0.25
          and predict_linear(node_filesystem_avail_bytes[30m], 4 * 3600) < 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} will be full within 4 hours"
      - alert: DiskOutOfInodes
        expr: node_filesystem_files_free / node_filesystem_files < 0.05 and node_filesystem_readonly == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} of its inodes free"
      - alert: DiskReadOnly
        expr: >-
          node_filesystem_forced_readonly == 1
          or (node_filesystem_readonly == 1 and min_over_time(node_filesystem_readonly[30m]) == 0)
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.mountpoint }} on {{ $labels.instance }} has become read-only"
      - alert: RaidDegraded
        expr: node_md_disks_required - ignoring (state) node_md_disks{state="active"} > 0
        labels: { severity: critical }
        annotations:
          summary: "RAID array {{ $labels.device }} on {{ $labels.instance }} lacks {{ $value }} of its disks"
      - alert: MemoryLow
        expr: node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes < 0.05
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its memory available"
      - alert: ClockNotSynchronised
        expr: (node_timex_sync_status == 0 and node_timex_maxerror_seconds >= 16) or abs(node_timex_offset_seconds) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "the clock of {{ $labels.instance }} is not synchronised; check NTP"
