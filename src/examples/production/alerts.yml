# Prometheus rules. Adjust the times, and the job names, which are those of prometheus.yml.
#
# Old events fire once when you install the rules, when a target's labels change, when Prometheus loses its storage, and
# after more than an hour without scrapes.
groups:
  - name: streamlane
    interval: 15s # At most your scrape interval.
    rules:
      # The counters of single events. Each stays for 10 minutes after its process has exited.
      - record: streamlane:events:total
        expr: >
          label_replace(
            last_over_time({__name__=~"streams_(gaps|lost|trimmed_unread|dead_displaced|buffer_dropped|skipped|dead|requests_dropped|requests_unknown|publish_refused|publish_unknown)_total"}[10m]),
            "event", "$1", "__name__", "streams_(.+)_total")
      # Those with an event in the last 10 minutes. `increase` alone misses events before the first scrape.
      - record: streamlane:events:recent
        expr: >
          increase(streamlane:events:total[10m]) > 0
          or (max_over_time(streamlane:events:total[10m]) > 0
            unless max_over_time(streamlane:events:total[10m]) == last_over_time(streamlane:events:total[1h] offset 10m))
      - alert: StreamlaneConsumerDown
        expr: absent(up{job="billing"} == 1)
        for: 2m
        labels: { severity: critical }
      - alert: StreamlaneMessagesAtRisk
        expr: streams_problems{cause=~"unreachable|migrating|unreplicated|refused|unassigned|conflict|blocked|stopped|stalled|failing|full"} > 0
        for: 2m
        labels: { severity: critical }
      - alert: StreamlaneRequestsUnanswered
        expr: streams_problems{cause="unanswered"} > 0
        for: 1m
        labels: { severity: critical }
      # Such a request may have been executed, so look it up in the handler's state.
      - alert: StreamlaneRequestOutcomeUnknown
        expr: streamlane:events:recent{event="requests_unknown"}
        labels: { severity: critical }
      - alert: StreamlaneDegraded
        expr: streams_problems{cause=~"starting|paused|lagging|misconfigured|lost|dead_letters|idle"} > 0
        for: 5m
        labels: { severity: warning }
      - alert: StreamlaneMessagesLost
        expr: >
          streamlane:events:recent{event=~"gaps|lost|trimmed_unread|dead_displaced|buffer_dropped"}
          or streams_missing > 0
        labels: { severity: critical }
      - alert: StreamlaneMessagesSkipped
        expr: streamlane:events:recent{event="skipped"}
        labels: { severity: warning }
      - alert: StreamlaneDeadLetters
        expr: streamlane:events:recent{event=~"dead|requests_dropped"}
        labels: { severity: warning }
      - alert: StreamlanePublishFailing
        expr: streamlane:events:recent{event=~"publish_refused|publish_unknown"}
        labels: { severity: warning }
      - alert: StreamlaneLagUnknown
        expr: streams_sample_age_seconds > 120
        for: 2m
        labels: { severity: warning }

  # One lost host causes a pause, and the next an outage. These rules wait for longer than a reboot of two minutes.
  # For a data host, they wait another minute, because its sentinel starts 60 s after the boot.
  - name: streamlane-redundancy
    interval: 15s
    rules:
      # This needs the lost instance to remain a target. If yours are discovered, compare `count(up == 1)` instead.
      - alert: StreamlaneInstanceDown
        expr: up{job="billing"} == 0
        for: 2m30s
        labels: { severity: warning }
      # A failover to such a replica loses acknowledged messages. The second line finds one that has disconnected, and so
      # also fires for an hour after you remove a replica. It misses a failover that leaves no replica, because the
      # `server` label then changes. `RedisReplicaMissing` fires in that case.
      - alert: StreamlaneReplicaNotInSync
        expr: >
          streams_replicas_in_sync < streams_replicas_connected
          or streams_replicas_in_sync < max_over_time(streams_replicas_in_sync[1h])
        for: 3m30s
        labels: { severity: warning }
      # The other rules use the metrics of redis_exporter. This one also fires if the exporter is down.
      - alert: RedisDown
        expr: up{job=~"redis|sentinel"} == 0 or redis_up{job=~"redis|sentinel"} == 0
        for: 3m30s
        labels: { severity: warning }
      - alert: RedisReplicaMissing
        expr: redis_connected_slaves{job="redis"} < 2 and on (job, instance) redis_instance_info{role="master"}
        for: 3m30s
        labels: { severity: warning }
      # A retired sentinel counts towards the majority that a failover needs, until `SENTINEL RESET`.
      - alert: RedisSentinelMissing
        expr: >
          redis_sentinel_master_ok_sentinels{job="sentinel"} < 3
          or redis_sentinel_master_ok_sentinels{job="sentinel"} < redis_sentinel_master_sentinels
        for: 3m30s
        labels: { severity: warning }
