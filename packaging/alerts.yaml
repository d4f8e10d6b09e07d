# Prometheus alerts for a fleet whose job is named edgecache. See docs/monitoring.md.
groups:
  - name: edgecache
    rules:
      - alert: DeviceSilent
        expr: up{job="edgecache"} == 0
        for: 5m
      - alert: DevicesApart  # The nodes are running but not sharing.
        expr: edgecache_members{state="alive"} < scalar(sum(up{job="edgecache"}))
        for: 5m
      - alert: MemberUnreachable
        expr: edgecache_degraded{component="members"} == 1
        for: 5m
      - alert: EncoderFails
        expr: edgecache_degraded{component="encoder"} == 1
        for: 2m
      - alert: DiskFails
        expr: edgecache_degraded{component="disk"} == 1 or increase(edgecache_tier_failures_total{tier="disk"}[15m]) > 0
        for: 15m
      - alert: CloudFails
        expr: edgecache_degraded{component="cloud"} == 1
        for: 15m
      - alert: TaskFails  # The node's log has the traceback.
        expr: edgecache_degraded{component="tasks"} == 1
        for: 5m
      - alert: FilesLost
        expr: max(edgecache_lost_files) > 0
      - alert: MemoryShort  # Other programs have made the cache shrink.
        expr: edgecache_capacity_bytes < 0.5 * edgecache_given_bytes
        for: 1h
      - alert: WrongKey  # The node's log has the address.
        expr: increase(edgecache_refused_handshakes_total[15m]) > 0
