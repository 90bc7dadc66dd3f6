# Alerts for waljet. Each links to its section in docs/reference/alerts.md, which says what to do.
#
#   promtool check rules rules.yml
#   promtool test rules rules_test.yml recorded_test.yml
#
# A slot can have several relays: one works, the others wait. So the first group combines the series of the relays into one series
# for each slot, and alerts are about slots. It expects the labels job and instance, which every scrape sets.

groups:
  - name: waljet slots
    rules:
      - record: slot:waljet_ready:max
        expr: >-
          max without (instance, pod) (
            waljet_ready * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          )
      # A relay that has lost the slot to another one does not know what that one stores.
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
          summary: No events are published from slot {{ $labels.slot }} of {{ $labels.database }}
          description: >-
            /readyz and waljet status show the reason and how to fix it. Its code is
            {{ range $at, $relay := printf "waljet_not_ready{job=%q}" $labels.job | query }}{{ if $at }}, {{ end }}{{ $relay.Labels.reason }}
            ({{ $relay.Labels.instance }}){{ end }}. PostgreSQL keeps WAL meanwhile.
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
          summary: No relay runs for slot {{ $labels.slot }} of {{ $labels.database }}
          description: >-
            Prometheus reaches no relay of this slot. Start one: waljet run. PostgreSQL keeps WAL until then; if the slot is not
            wanted any more, drop it: waljet slot drop --yes. It may hold the only copy of unsent events, and may
            belong to another program.
          runbook: docs/reference/alerts.md#waljetgone

      - alert: WaljetStalled
        expr: >-
          slot:waljet_in_flight_events:sum > 0 and slot:waljet_settled_events:rate1m == 0
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Events wait, and stream {{ $labels.stream }} stores none
          description: >-
            {{ $value }} events of slot {{ $labels.slot }} are received, and none was stored for a minute and a half. Check the
            broker: waljet status, then nats stream info {{ $labels.stream }}.
          runbook: docs/reference/alerts.md#waljetstalled

      - alert: WaljetLate
        expr: slot:waljet_lag_seconds:min > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Events reach stream {{ $labels.stream }} {{ $value | humanizeDuration }} late
          description: >-
            What was committed since then in {{ $labels.database }} may not be stored yet. If the relay is ready, it is publishing a
            backlog: compare waljet_events_total with what is committed. If it is not ready, waljet status says why.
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
            Only {{ $value | humanizePercentage }} of max_slot_wal_keep_size are left. Beyond it PostgreSQL removes WAL that holds
            events which are not stored. Raise it now: ALTER SYSTEM SET max_slot_wal_keep_size = '...'; SELECT pg_reload_conf();
            then find out why the slot does not advance: waljet slot show --sample 10s.
          runbook: docs/reference/alerts.md#waljetslotnearlimit

      - alert: WaljetStreamLacksEvents
        expr: >-
          max without (instance, pod) (
            waljet_stream_missing_events * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: 'stream {{ $labels.stream }} lacks {{ $value }} events of {{ $labels.database }}'
          description: >-
            NATS may have lost them in a power cut. Workers and webhooks that have not read them wait, and so does the cleanup.
            waljet status prints the commands that bring them back.
          runbook: docs/reference/alerts.md#waljetstreamlacksevents

      - alert: WaljetCleanupHeld
        expr: max without (instance, pod) (waljet_cleanup_held_seconds)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The cleanup waits for {{ $labels.kind }} {{ $labels.name }}
          description: >-
            It still needs events that are older than retention.keep, so the outbox grows. waljet status says why.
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
          summary: '{{ $value }} events of {{ $labels.database }} cannot be published'
          description: >-
            They wait for a person, and later events of their aggregates are waiting, too. waljet dead-letters list shows them with
            the reason; then waljet dead-letters edit, retry or discard.
          runbook: docs/reference/alerts.md#waljetdeadletters

      - alert: WaljetTimersOverdue
        expr: >-
          max without (instance, pod) (
            (waljet_timers_overdue_seconds > 60 or waljet_timers_readable == 0)
            * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          )
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Timers of {{ $labels.database }} do not fire
          description: >-
            A timer has been due for over a minute, or the relay cannot read the timers. waljet status and waljet check say why.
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
          summary: The outbox of {{ $labels.database }} refuses {{ $value }} timers
          description: >-
            The relay tries them again each minute. waljet status names one, and waljet trace ID shows its error.
          runbook: docs/reference/alerts.md#waljettimersrefused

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
            {{ $value | humanize }} connections were lost in 15 minutes. The relay's log says why each of them ended (level warn). Look for
            timeouts of proxies and firewalls, a server that restarts, or two relays with the same slot in different clusters.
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
          summary: A second relay of slot {{ $labels.slot }} could not take over
          description: >-
            One relay works. {{ $value }} more are running, but have a problem other than the slot being in use: waljet status there says
            what it is.
          runbook: docs/reference/alerts.md#waljetstandbynotready

      - alert: WaljetMayHaveDoubled
        expr: >-
          sum without (instance, pod) (
            increase(waljet_read_back_unsure_events_total[1h]) * on (job, instance) group_left (database, slot, stream) waljet_relay_info
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: Stream {{ $labels.stream }} may hold {{ $value | humanize }} events twice
          description: >-
            The stream no longer showed which events it had received, because messages were removed from it, and the relay sent these again.
            Consumers that record Nats-Msg-Id notice copies; for the others, keep messages for longer than an outage lasts.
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
          description: waljet verify found a difference, or could not compare. The log of the unit or the Job has its report.
          runbook: docs/reference/alerts.md#waljetverifyfailed

      - alert: WaljetVerifyNotRun
        expr: >-
          time() - (node_systemd_timer_last_trigger_seconds{name="waljet-verify.timer"} != 0) > 26 * 3600
          or time() - kube_cronjob_status_last_schedule_time{cronjob="waljet-verify"} > 26 * 3600
        labels:
          severity: warning
        annotations:
          summary: Outbox and stream were last compared {{ $value | humanizeDuration }} ago
          description: The timer is stopped, or the CronJob is suspended.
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
            No process works for it. Start its service. If it is not needed any more: waljet consumers remove NAME.
          runbook: docs/reference/alerts.md#waljetconsumerstopped

      - alert: WaljetDurableConsumerStuck
        expr: min without (instance, pod) (waljet_durable_consumer_stuck) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Durable consumer {{ $labels.consumer }} does not move
          description: >-
            A message comes again and again, or nobody reads it. waljet consumers says which.
          runbook: docs/reference/alerts.md#waljetdurableconsumerstuck

      - alert: WaljetConsumerLate
        expr: min without (instance, pod) (waljet_consumer_lag_seconds) > 300
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.database }} is {{ $value | humanizeDuration }} late
          description: >-
            Why its events wait:{{ range printf "max by (cause) (waljet_consumer_wait_cause{consumer=%q, database=%q})"
            $labels.consumer $labels.database | query | sortByLabel "cause" }} {{ .Labels.cause }};
            {{- else }} its handlers may be too slow;{{ end }}
            see waljet consumers.
          runbook: docs/reference/alerts.md#waljetconsumerlate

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
            Later events of their aggregates may be waiting. See waljet dead-letters list --consumer NAME.
          runbook: docs/reference/alerts.md#waljetconsumerdeadletters

      - alert: WaljetConsumerGap
        expr: max without (instance, pod) (waljet_consumer_gap) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.database }} may have missed events
          description: >-
            Its events have expired, or the stream was recreated or restored. The error of its service says how to continue.
          runbook: docs/reference/alerts.md#waljetconsumergap

      - alert: WaljetConsumersUnreadable
        expr: max without (instance, pod) (waljet_consumers_readable) == 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: No relay can read the consumers of {{ $labels.database }}
          description: >-
            Their other alerts may not fire. waljet consumers prints the reason.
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
          summary: No dispatcher serves {{ or $labels.consumer "all consumers" }}
          description: >-
            Workers get no events. /readyz and the log of waljet dispatch say why.
          runbook: docs/reference/alerts.md#waljetdispatcherstopped

      - alert: WaljetDispatcherDatabaseDown
        expr: max without (instance, pod) (waljet_dispatch_database_readable) == 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No dispatcher can read database {{ $labels.database }}
          description: >-
            Its workers get no events; those of other databases do. /status and the log of waljet dispatch say why.
          runbook: docs/reference/alerts.md#waljetdispatcherdatabasedown

      - alert: WaljetStandbyDispatcherNotReady
        expr: >-
          waljet_dispatch_ready == 0 and ignoring (instance, pod) max without (instance, pod) (waljet_dispatch_ready) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The dispatcher of {{ $labels.instance }} could not take over
          description: >-
            Another one works. /readyz and the log of this process say what it lacks.
          runbook: docs/reference/alerts.md#waljetstandbydispatchernotready

      - alert: WaljetNoWorkers
        expr: max without (instance, pod) (waljet_dispatch_workers) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.database }} has no worker
          description: >-
            All its events are waiting. Start its workers. If it is not needed any more: waljet consumers remove NAME.
          runbook: docs/reference/alerts.md#waljetnoworkers

      - alert: WaljetWorkersFail
        expr: >-
          sum without (instance, pod) (increase(waljet_dispatch_failed_tasks_total[5m])) > 0
          and sum without (instance, pod) (increase(waljet_dispatch_events_total[5m])) == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Every task of consumer {{ $labels.consumer }} fails
          description: >-
            No event takes effect. The log of its workers says why, such as a wrong password or a missing privilege.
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
            Such events wait, with the later ones of their aggregates. Deploy a handler, or:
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
            It fails for every aggregate, so its events wait. waljet dead-letters list --consumer NAME shows the errors.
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
          summary: The handlers of consumer {{ $labels.consumer }} fail often
          description: >-
            The log of its workers has the errors. If a provider refuses calls, give the handler a rate.
          runbook: docs/reference/alerts.md#waljethandlersfailoften

      - alert: WaljetNewDeadLetters
        expr: sum without (instance, pod) (increase(waljet_dispatch_dead_letters_total[15m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }} of {{ $labels.database }} has new dead letters
          description: >-
            Later events of their aggregates may be waiting. See waljet dead-letters list --consumer NAME.
          runbook: docs/reference/alerts.md#waljetnewdeadletters

      - alert: WaljetTasksReturned
        expr: max without (instance, pod) (waljet_dispatch_tasks_returned) == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: The workers of consumer {{ $labels.consumer }} return their tasks
          description: >-
            They cannot begin, so no event takes effect. waljet consumers has the reason.
          runbook: docs/reference/alerts.md#waljettasksreturned

      - alert: WaljetConsumerPaused
        expr: max without (instance, pod) (waljet_dispatch_paused_type) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Consumer {{ $labels.consumer }} is still paused for {{ $labels.type }}
          description: >-
            Its events wait until somebody runs waljet consumers resume NAME.
          runbook: docs/reference/alerts.md#waljetconsumerpaused

      - alert: WaljetMoveLimitReached
        expr: max without (instance, pod) (max_over_time(waljet_dispatch_move_limit_reached[2m])) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: One handler of consumer {{ $labels.consumer }} holds back the others
          description: >-
            Its database holds dispatch.max_moved_events waiting events. waljet consumers says why they wait.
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
          summary: No process delivers webhooks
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
          summary: The deliverer of {{ $labels.instance }} could not take over
          description: >-
            Another one delivers. /readyz and the log of this process say what it lacks.
          runbook: docs/reference/alerts.md#waljetstandbydeliverernotready

      - alert: WaljetTargetUnhealthy
        expr: max without (instance, pod) (waljet_target_healthy) == 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: Target {{ $labels.target }} gets no events
          description: >-
            Its events are waiting. waljet targets show NAME lists the last attempts.
          runbook: docs/reference/alerts.md#waljettargetunhealthy

      - alert: WaljetTargetBehind
        expr: >-
          max without (instance, pod) (waljet_target_lag_seconds > 3600
          and waljet_target_healthy == 1 and waljet_target_paused == 0 and waljet_target_dead_letters == 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: An event of target {{ $labels.target }} has waited for {{ $value | humanizeDuration }}
          description: >-
            The target accepts events, but too slowly or not all of them. See waljet targets show NAME.
          runbook: docs/reference/alerts.md#waljettargetbehind

      - alert: WaljetTargetDeadLetters
        expr: max without (instance, pod) (waljet_target_dead_letters) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Target {{ $labels.target }} has {{ $value }} dead letters
          description: >-
            Later events of their aggregates are waiting. See waljet dead-letters list --target NAME.
          runbook: docs/reference/alerts.md#waljettargetdeadletters

      - alert: WaljetTargetEventsExpire
        expr: min without (instance, pod) (waljet_target_expiry_seconds < 86400 and waljet_target_lag_seconds > 60)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: Events of target {{ $labels.target }} leave the stream within a day
          description: >-
            They cannot be delivered after that. Fix the target, or let the stream keep messages for longer.
          runbook: docs/reference/alerts.md#waljettargeteventsexpire

      - alert: WaljetTargetEventsLost
        expr: max without (instance, pod) (increase(waljet_target_expired_total[1h])) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Target {{ $labels.target }} has missed events
          description: >-
            They have left the stream before they were delivered. waljet docs errors target-events-expired says what to do.
          runbook: docs/reference/alerts.md#waljettargeteventslost
