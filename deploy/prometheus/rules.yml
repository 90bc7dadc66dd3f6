# Alerts for waljet. Each links to its section in docs/reference/alerts.md, which says what to do.
#
#   promtool check rules rules.yml
#   promtool test rules rules_test.yml recorded_test.yml
#
# A slot can have several relays: one is active, and the others are standbys. The first group therefore combines the relays' series
# into one series per slot, and alerts refer to slots. It expects the job and instance labels, which every scrape sets.

groups:
  - name: waljet slots
    rules:
      - record: slot:waljet_ready:max
        expr: >-
          max without (instance, pod) (
            waljet_ready * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          )
      # Take the minimum, because a relay that lost the slot does not know what the new active relay has published.
      - record: slot:waljet_lag_seconds:min
        expr: >-
          min without (instance, pod) (
            waljet_lag_seconds * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          )
      - record: slot:waljet_in_flight_events:sum
        expr: >-
          sum without (instance, pod) (
            waljet_in_flight_events * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          )
      - record: slot:waljet_settled_events:rate1m
        expr: >-
          sum without (instance, pod, outcome) (
            rate(waljet_events_total[1m]) * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          )

  - name: waljet alerts
    rules:
      - alert: WaljetNotReady
        expr: slot:waljet_ready:max == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No events are being published from slot {{ $labels.slot }} of {{ $labels.database }}
          description: >-
            /readyz and waljet status show the reason and how to fix it. The error code is
            {{ range $at, $relay := printf "waljet_not_ready{job=%q}" $labels.job | query }}{{ if $at }}, {{ end }}{{ $relay.Labels.reason }}
            ({{ $relay.Labels.instance }}){{ end }}. PostgreSQL retains WAL until the relay resumes.
          runbook: docs/reference/alerts.md#waljetnotready

      - alert: WaljetGone
        # The alert ends after a day, so that a slot that was removed on purpose is forgotten.
        expr: >-
          last_over_time(slot:waljet_ready:max[1d]) unless slot:waljet_ready:max
          or on () absent(waljet_ready)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No relay is running for slot {{ $labels.slot }} of {{ $labels.database }}
          description: >-
            Prometheus cannot reach any relay for this slot, and PostgreSQL retains WAL until one runs. Run waljet status to see why. If it
            reports that events may be missing, run waljet repair. Then start the relay again.
          runbook: docs/reference/alerts.md#waljetgone

      - alert: WaljetStalled
        expr: >-
          slot:waljet_in_flight_events:sum > 0 and slot:waljet_settled_events:rate1m == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Events are pending, but stream {{ $labels.stream }} is not storing any
          description: >-
            The relay has received {{ $value }} events from slot {{ $labels.slot }}, but NATS has stored none for 90 seconds. Check NATS
            with waljet status, then with nats stream info {{ $labels.stream }}.
          runbook: docs/reference/alerts.md#waljetstalled

      - alert: WaljetLate
        expr: slot:waljet_lag_seconds:min > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Events reach stream {{ $labels.stream }} {{ $value | humanizeDuration }} late
          description: >-
            Events committed in {{ $labels.database }} during that time may not be in the stream. If the relay is ready, it is publishing
            a backlog: compare the rate of waljet_events_total with your commit rate. If it is not ready, waljet status says why.
          runbook: docs/reference/alerts.md#waljetlate

      - alert: WaljetSlotNearLimit
        # Without max_slot_wal_keep_size the safe bytes are infinite, and this never fires.
        expr: >-
          min without (instance, pod) (
            waljet_slot_safe_bytes / (waljet_slot_safe_bytes + waljet_slot_retained_bytes)
            * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) < 0.25
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Slot {{ $labels.slot }} of {{ $labels.database }} is about to lose events
          description: >-
            Only {{ $value | humanizePercentage }} of max_slot_wal_keep_size is left. At the limit, PostgreSQL removes WAL that contains
            unpublished events. Raise the limit now: ALTER SYSTEM SET max_slot_wal_keep_size = '...'; SELECT pg_reload_conf();
            then find out why the slot is not advancing: waljet slot show --sample 10s.
          runbook: docs/reference/alerts.md#waljetslotnearlimit

      - alert: WaljetStreamLacksEvents
        expr: >-
          max without (instance, pod) (
            waljet_stream_missing_events * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: 'Stream {{ $labels.stream }} is missing {{ $value }} events from {{ $labels.database }}'
          description: >-
            NATS may have lost the events in a power failure. Outbox cleanup is blocked, and so are workers and webhooks that have not
            read them. waljet status prints the commands that restore the events.
          runbook: docs/reference/alerts.md#waljetstreamlacksevents

      - alert: WaljetCleanupHeld
        expr: max without (instance, pod) (waljet_cleanup_held_seconds)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Outbox cleanup is blocked by {{ $labels.kind }} {{ $labels.name }}
          description: >-
            This consumer or webhook target still needs events older than retention.keep, so the outbox table keeps growing. waljet status
            says why it is behind.
          runbook: docs/reference/alerts.md#waljetcleanupheld

      - alert: WaljetDeadLetters
        expr: >-
          max without (instance, pod) (
            waljet_dead_letters * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: '{{ $value }} events from {{ $labels.database }} cannot be published'
          description: >-
            These events are dead letters that need an operator, and they block later events of the same aggregates. Run
            waljet dead-letters list to see the reasons, then waljet dead-letters edit, retry or discard.
          runbook: docs/reference/alerts.md#waljetdeadletters

      - alert: WaljetTimersOverdue
        expr: >-
          max without (instance, pod) (
            (waljet_timers_overdue_seconds >= 5 or waljet_timers_readable == 0)
            * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          )
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: Timers in {{ $labels.database }} are late or not firing
          description: >-
            Timers have been overdue for three minutes, or the relay cannot read the timers. waljet status and waljet check say why.
          runbook: docs/reference/alerts.md#waljettimersoverdue

      - alert: WaljetTimersRefused
        expr: >-
          max without (instance, pod) (
            waljet_timers_refused * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The outbox table of {{ $labels.database }} rejects the events of {{ $value }} timers
          description: >-
            The relay retries these timers every minute. waljet status names one of them, and waljet trace ID shows its error.
          runbook: docs/reference/alerts.md#waljettimersrefused

      - alert: WaljetProblem
        # The problems in waljet status that no other alert is sure to cover. The relay checks for them every five minutes.
        expr: >-
          max without (instance, pod) (
            (
              waljet_problems{part=~"outbox|webhooks", state!~"not listed|not seen"}
              or waljet_problems{part="timers", state=~"paused|outdated"}
              or waljet_problems{state=~"backfill|events expire|no tenant|wrong type"}
            ) * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'The relay of {{ $labels.database }} reports a problem: {{ $labels.part }}, {{ $labels.state }}'
          description: >-
            Run waljet status with the relay's configuration. It explains the problem, and prints how to fix it.
          runbook: docs/reference/alerts.md#waljetproblem

      - alert: WaljetReconnects
        expr: >-
          sum without (instance, pod) (
            increase(waljet_reconnects_total[15m]) * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) > 10
        labels:
          severity: warning
        annotations:
          summary: The relay of slot {{ $labels.slot }} keeps losing its connection to {{ $labels.end }}
          description: >-
            {{ $value | humanize }} connections were lost in 15 minutes. The relay logs the reason for each as a warning. Look for proxy or
            firewall timeouts, a server that keeps restarting, or two relays with the same slot in different clusters.
          runbook: docs/reference/alerts.md#waljetreconnects

      - alert: WaljetStandbyNotReady
        # A standby relay reports slot-active, which is normal.
        expr: >-
          sum without (instance, pod, reason) (
            waljet_not_ready{reason!="slot-active"} * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) > 0 and slot:waljet_ready:max == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A standby relay for slot {{ $labels.slot }} would not be able to take over
          description: >-
            The active relay is healthy, but {{ $value }} standby relays have a problem other than the slot being in use. Run waljet status
            on each standby to see the problem.
          runbook: docs/reference/alerts.md#waljetstandbynotready

      - alert: WaljetMayHaveDoubled
        expr: >-
          sum without (instance, pod) (
            increase(waljet_read_back_unsure_events_total[1h]) * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: Stream {{ $labels.stream }} may contain duplicates of {{ $value | humanize }} events
          description: >-
            Messages had been removed from the stream, so the relay could not tell whether these events were already stored, and resent them.
            Consumers that record Nats-Msg-Id can detect the duplicates. For other consumers, retain messages for longer than an outage lasts.
          runbook: docs/reference/alerts.md#waljetmayhavedoubled

      - alert: WaljetVerifyFailed
        # From node_exporter with --collector.systemd, or from kube-state-metrics.
        expr: >-
          node_systemd_unit_state{name="waljet-verify.service", state="failed"} == 1
          or (
            kube_cronjob_status_last_schedule_time{cronjob="waljet-verify"}
            unless kube_cronjob_status_last_successful_time >= kube_cronjob_status_last_schedule_time
            unless kube_cronjob_status_active > 0
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The nightly comparison of outbox and stream has failed
          description: waljet verify found a difference, or could not run the comparison. Its report is in the log of the systemd unit or the Job.
          runbook: docs/reference/alerts.md#waljetverifyfailed

      - alert: WaljetVerifyNotRun
        expr: >-
          time() - (node_systemd_timer_last_trigger_seconds{name="waljet-verify.timer"} != 0) > 26 * 3600
          or time() - kube_cronjob_status_last_schedule_time{cronjob="waljet-verify"} > 26 * 3600
        labels:
          severity: warning
        annotations:
          summary: Outbox and stream were last compared {{ $value | humanizeDuration }} ago
          description: The systemd timer for waljet verify is stopped, or its CronJob is suspended.
          runbook: docs/reference/alerts.md#waljetverifynotrun

  # For the relay's own database and those of consumers.databases. Several relays may report the same consumer.
  - name: waljet consumers
    rules:
      - alert: WaljetConsumerStopped
        expr: max without (instance, pod) (waljet_consumer_running) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.database }} is not running
          description: >-
            No process is running this consumer. Start its service. If you no longer need the consumer, run waljet consumers remove NAME.
          runbook: docs/reference/alerts.md#waljetconsumerstopped

      - alert: WaljetDurableConsumerStuck
        expr: min without (instance, pod) (waljet_durable_consumer_stuck) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Durable consumer {{ $labels.consumer }} is making no progress
          description: >-
            Either a message keeps being redelivered, or no client is reading from the consumer. waljet consumers says which.
          runbook: docs/reference/alerts.md#waljetdurableconsumerstuck

      - alert: WaljetConsumerLate
        # waljet status reports the same lag as a problem. A durable consumer has no database label.
        expr: min without (instance, pod) (waljet_consumer_lag_seconds or waljet_durable_consumer_lag_seconds) >= 60
        for: 6m
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }}{{ with $labels.database }} of {{ . }}{{ end }} is {{ $value | humanizeDuration }} late
          description: >-
            Why its events are waiting:{{ range printf "max by (cause) (waljet_consumer_wait_cause{consumer=%q, database=%q})"
            $labels.consumer $labels.database | query | sortByLabel "cause" }} {{ .Labels.cause }};
            {{- else }} its handlers may be too slow;{{ end }}
            see waljet consumers.
          runbook: docs/reference/alerts.md#waljetconsumerlate

      - alert: WaljetConsumerNeedsOperator
        # The problems of a consumer that have no alert of their own. They need not cause any lag.
        expr: >-
          max without (instance, pod) (
            waljet_consumer_wait_cause{cause=~"no start|no stream|no dispatcher|stalled|unnamed stream|skipped events"}
          ) unless on (consumer, database) max without (instance, pod) (waljet_consumer_running) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'Consumer {{ $labels.consumer }} of {{ $labels.database }} needs an operator: {{ $labels.cause }}'
          description: >-
            The consumer is not receiving some or all of its events. waljet status explains the cause, and prints how to fix it.
          runbook: docs/reference/alerts.md#waljetconsumerneedsoperator

      - alert: WaljetConsumerDeadLetters
        expr: >-
          max without (instance, pod) (waljet_consumer_dead_letters) > 0
          and on (consumer, database) waljet_consumer_wait_cause{cause="dead letters"}
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.database }} has {{ $value }} dead letters
          description: >-
            Later events of the same aggregates may be blocked. See waljet dead-letters list --consumer NAME.
          runbook: docs/reference/alerts.md#waljetconsumerdeadletters

      - alert: WaljetConsumerGap
        expr: max without (instance, pod) (waljet_consumer_gap) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.database }} may have missed events
          description: >-
            Events expired before the consumer read them, or the stream was recreated or restored. The error in the log of the consumer's
            service says how to continue.
          runbook: docs/reference/alerts.md#waljetconsumergap

      - alert: WaljetConsumersUnreadable
        expr: max without (instance, pod) (waljet_consumers_readable) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: No relay can read the consumers of {{ $labels.database }}
          description: >-
            Other alerts about these consumers may not fire. waljet consumers prints the reason.
          runbook: docs/reference/alerts.md#waljetconsumersunreadable

  # These need a scrape of waljet dispatch.
  - name: waljet workers
    rules:
      - alert: WaljetDispatcherStopped
        expr: >-
          max without (instance, pod) (waljet_dispatch_active) == 0
          or (max without (instance, pod) (waljet_dispatch_ready) == 0
          unless max without (instance, pod, database) (waljet_dispatch_database_readable) == 1)
          or (max without (instance, pod) (max_over_time(waljet_dispatch_ready[1d]))
          unless max without (instance, pod) (waljet_dispatch_ready))
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No dispatcher is serving {{ or $labels.consumer "any consumer" }}
          description: >-
            Workers are not receiving events. /readyz and the log of waljet dispatch say why.
          runbook: docs/reference/alerts.md#waljetdispatcherstopped

      - alert: WaljetDispatcherDatabaseDown
        expr: max without (instance, pod) (waljet_dispatch_database_readable) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No dispatcher can read database {{ $labels.database }}
          description: >-
            Workers of this database are not receiving events; other databases are not affected. /status and the log of waljet dispatch say why.
          runbook: docs/reference/alerts.md#waljetdispatcherdatabasedown

      - alert: WaljetStandbyDispatcherNotReady
        expr: >-
          waljet_dispatch_ready == 0 and ignoring (instance, pod) max without (instance, pod) (waljet_dispatch_ready) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The standby dispatcher at {{ $labels.instance }} would not be able to take over
          description: >-
            Another dispatcher is healthy. /readyz and the log of the standby say what is wrong.
          runbook: docs/reference/alerts.md#waljetstandbydispatchernotready

      - alert: WaljetNoWorkers
        expr: max without (instance, pod) (waljet_dispatch_workers) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.database }} has no worker
          description: >-
            All of its events are waiting. Start its workers. If you no longer need the consumer, run waljet consumers remove NAME.
          runbook: docs/reference/alerts.md#waljetnoworkers

      - alert: WaljetWorkersFail
        expr: >-
          sum without (instance, pod) (increase(waljet_dispatch_failed_tasks_total[5m])) > 0
          and sum without (instance, pod) (increase(waljet_dispatch_events_total[5m])) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Every task of consumer {{ $labels.consumer }} is failing
          description: >-
            No events are being processed successfully. The workers' log has the reason, such as a wrong password or a missing privilege.
          runbook: docs/reference/alerts.md#waljetworkersfail

      - alert: WaljetTypeWithoutWorker
        expr: >-
          max without (instance, pod) (waljet_dispatch_unserved_type) == 1
          and on (consumer, database) max without (instance, pod) (waljet_dispatch_workers) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: No worker of consumer {{ $labels.consumer }} has a handler for {{ $labels.type }}
          description: >-
            Events of this type are waiting, and they block later events of the same aggregates. Deploy a handler, or run
            waljet consumers drop-type NAME TYPE.
          runbook: docs/reference/alerts.md#waljettypewithoutworker

      - alert: WaljetHandlerDown
        expr: max without (instance, pod) (waljet_dispatch_handler_state{state="down"}) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The handler of consumer {{ $labels.consumer }} for {{ $labels.handler }} is down
          description: >-
            The handler fails for every aggregate, so its circuit breaker is open and its events are waiting.
            waljet dead-letters list --consumer NAME shows the errors.
          runbook: docs/reference/alerts.md#waljethandlerdown

      - alert: WaljetHandlersFailOften
        expr: >-
          sum without (instance, pod) (increase(waljet_dispatch_failures_total[5m])) > 50
          and sum without (instance, pod) (increase(waljet_dispatch_failures_total[5m]))
          > sum without (instance, pod) (increase(waljet_dispatch_events_total[5m])) / 10
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: The handlers of consumer {{ $labels.consumer }} are failing frequently
          description: >-
            The errors are in the workers' log. If an external service is rejecting calls, set a rate limit on the handler.
          runbook: docs/reference/alerts.md#waljethandlersfailoften

      - alert: WaljetNewDeadLetters
        expr: sum without (instance, pod) (increase(waljet_dispatch_dead_letters_total[15m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.database }} has new dead letters
          description: >-
            Later events of the same aggregates may be blocked. See waljet dead-letters list --consumer NAME.
          runbook: docs/reference/alerts.md#waljetnewdeadletters

      - alert: WaljetTasksReturned
        expr: max without (instance, pod) (waljet_dispatch_tasks_returned) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The workers of consumer {{ $labels.consumer }} are returning their tasks unprocessed
          description: >-
            The workers cannot start their tasks, so no events are being processed. waljet consumers shows the reason.
          runbook: docs/reference/alerts.md#waljettasksreturned

      - alert: WaljetConsumerPaused
        expr: max without (instance, pod) (waljet_dispatch_paused_type) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }} is still paused for {{ $labels.type }}
          description: >-
            The paused events wait until you run waljet consumers resume NAME.
          runbook: docs/reference/alerts.md#waljetconsumerpaused

      - alert: WaljetMoveLimitReached
        expr: max without (instance, pod) (max_over_time(waljet_dispatch_move_limit_reached[2m])) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: One handler of consumer {{ $labels.consumer }} is blocking the others
          description: >-
            The number of waiting events in the consumer's database has reached dispatch.max_moved_events. waljet consumers says why they
            are waiting.
          runbook: docs/reference/alerts.md#waljetmovelimitreached

  # These need a scrape of waljet deliver.
  - name: waljet webhooks
    rules:
      - alert: WaljetDelivererStopped
        expr: >-
          max without (instance, pod) (waljet_deliver_active) == 0
          or (max without (instance, pod) (max_over_time(waljet_deliver_active[1d])) unless max without (instance, pod) (waljet_deliver_active))
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No process is delivering webhooks
          description: >-
            The events of all targets are waiting. /readyz and the log of waljet deliver say why.
          runbook: docs/reference/alerts.md#waljetdelivererstopped

      - alert: WaljetStandbyDelivererNotReady
        expr: >-
          waljet_deliver_ready == 0 and ignoring (instance, pod) max without (instance, pod) (waljet_deliver_active) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The standby deliverer at {{ $labels.instance }} would not be able to take over
          description: >-
            Another deliverer is sending webhooks. /readyz and the log of the standby say what is wrong.
          runbook: docs/reference/alerts.md#waljetstandbydeliverernotready

      - alert: WaljetTargetUnhealthy
        expr: max without (instance, pod) (waljet_target_healthy) == 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Webhook target {{ $labels.target }} is not receiving events
          description: >-
            Its events are waiting. waljet targets show NAME lists the most recent delivery attempts.
          runbook: docs/reference/alerts.md#waljettargetunhealthy

      - alert: WaljetTargetBehind
        # waljet status reports the same lag as a problem.
        expr: >-
          max without (instance, pod) (waljet_target_lag_seconds >= 15
          and waljet_target_healthy == 1 and waljet_target_dead_letters == 0)
        for: 70m
        labels:
          severity: warning
        annotations:
          summary: An event for webhook target {{ $labels.target }} has been waiting for {{ $value | humanizeDuration }}
          description: >-
            The target is paused, is too slow, or rejects some events. See waljet targets show NAME.
          runbook: docs/reference/alerts.md#waljettargetbehind

      - alert: WaljetTargetDeadLetters
        expr: max without (instance, pod) (waljet_target_dead_letters) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Webhook target {{ $labels.target }} has {{ $value }} dead letters
          description: >-
            Later events of the same aggregates are blocked. See waljet dead-letters list --target NAME.
          runbook: docs/reference/alerts.md#waljettargetdeadletters

      - alert: WaljetTargetEventsExpire
        expr: min without (instance, pod) (waljet_target_expiry_seconds < 86400 and waljet_target_lag_seconds > 60)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Undelivered events for webhook target {{ $labels.target }} will expire from the stream within a day
          description: >-
            Expired events cannot be delivered. Fix the target, or increase the stream's retention.
          runbook: docs/reference/alerts.md#waljettargeteventsexpire

      - alert: WaljetTargetEventsLost
        expr: max without (instance, pod) (increase(waljet_target_expired_total[1h])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Webhook target {{ $labels.target }} has missed events
          description: >-
            The events expired from the stream before they were delivered. waljet docs errors target-events-expired says what to do.
          runbook: docs/reference/alerts.md#waljettargeteventslost
