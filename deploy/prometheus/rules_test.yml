# promtool test rules rules_test.yml

rule_files:
  - rules.yml

evaluation_interval: 30s

tests:
  - name: a relay that works, and one that waits to take over from it
    interval: 30s
    input_series:
      - series: 'waljet_relay_info{job="waljet", instance="a:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x60
      - series: 'waljet_relay_info{job="waljet", instance="b:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x60
      - series: 'waljet_ready{job="waljet", instance="a:9464"}'
        values: 1x60
      - series: 'waljet_ready{job="waljet", instance="b:9464"}'
        values: 0x60
      - series: 'waljet_not_ready{job="waljet", instance="b:9464", reason="slot-active"}'
        values: 1x60
      # Only the active relay knows the lag.
      - series: 'waljet_lag_seconds{job="waljet", instance="a:9464"}'
        values: 0x60
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m

  - name: a slot without a limit
    interval: 4m
    input_series:
      - series: 'waljet_relay_info{job="waljet", instance="a:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x5
      - series: 'waljet_ready{job="waljet", instance="a:9464"}'
        values: 1x5
      - series: 'waljet_slot_safe_bytes{job="waljet", instance="a:9464"}'
        values: +Inf +Inf +Inf +Inf +Inf +Inf
      - series: 'waljet_slot_retained_bytes{job="waljet", instance="a:9464"}'
        values: 5000000000x5
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m

  - name: one that was frozen, and lost the slot to the other, does not know what that one stores
    interval: 30s
    input_series:
      - series: 'waljet_relay_info{job="waljet", instance="a:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x60
      - series: 'waljet_relay_info{job="waljet", instance="b:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x60
      - series: 'waljet_ready{job="waljet", instance="a:9464"}'
        values: 0x60
      - series: 'waljet_ready{job="waljet", instance="b:9464"}'
        values: 1x60
      - series: 'waljet_lag_seconds{job="waljet", instance="a:9464"}'
        values: 0+30x60
      - series: 'waljet_lag_seconds{job="waljet", instance="b:9464"}'
        values: 0x60
    promql_expr_test:
      - expr: ALERTS
        eval_time: 20m

  - name: one that could not take over
    interval: 30s
    input_series:
      - series: 'waljet_relay_info{job="waljet", instance="a:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x60
      - series: 'waljet_relay_info{job="waljet", instance="b:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x60
      - series: 'waljet_ready{job="waljet", instance="a:9464"}'
        values: 1x60
      - series: 'waljet_ready{job="waljet", instance="b:9464"}'
        values: 0x60
      # The reason changes now and then.
      - series: 'waljet_not_ready{job="waljet", instance="b:9464", reason="postgres-authentication"}'
        values: 1x10 stale 1x48
      - series: 'waljet_not_ready{job="waljet", instance="b:9464", reason="connecting"}'
        values: _x11 1 stale
    promql_expr_test:
      - expr: sum by (alertname, alertstate) (ALERTS)
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="WaljetStandbyNotReady", alertstate="pending"}', value: 1 }
      - expr: sum by (alertname, alertstate) (ALERTS)
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="WaljetStandbyNotReady", alertstate="firing"}', value: 1 }

  - name: a slot near its limit, dead letters, connections that do not last, events that may be there twice
    interval: 30s
    input_series:
      - series: 'waljet_relay_info{job="waljet", instance="a:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x60
      - series: 'waljet_ready{job="waljet", instance="a:9464"}'
        values: 1x60
      # Of 1 GB, the last quarter begins after 15 minutes.
      - series: 'waljet_slot_retained_bytes{job="waljet", instance="a:9464"}'
        values: 0+25000000x40
      - series: 'waljet_slot_safe_bytes{job="waljet", instance="a:9464"}'
        values: 1000000000-25000000x40
      - series: 'waljet_dead_letters{job="waljet", instance="a:9464"}'
        values: 0x20 3x40
      - series: 'waljet_stream_missing_events{job="waljet", instance="a:9464"}'
        values: 0x30 5x30
      - series: 'waljet_reconnects_total{job="waljet", instance="a:9464", end="postgres"}'
        values: 0x20 1+1x40
      - series: 'waljet_read_back_unsure_events_total{job="waljet", instance="a:9464"}'
        values: 0x30 7x30
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="WaljetDeadLetters"}', value: 1 }
          - { labels: '{alertname="WaljetMayHaveDoubled"}', value: 1 }
          - { labels: '{alertname="WaljetReconnects"}', value: 1 }
          - { labels: '{alertname="WaljetSlotNearLimit"}', value: 1 }
          - { labels: '{alertname="WaljetStreamLacksEvents"}', value: 1 }

  - name: timers that are late for a moment, then all the time, then refused, then unreadable
    interval: 1m
    input_series:
      - series: 'waljet_relay_info{job="waljet", instance="a:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x40
      - { series: 'waljet_ready{job="waljet", instance="a:9464"}', values: 1x40 }
      - { series: 'waljet_timers_overdue_seconds{job="waljet", instance="a:9464"}', values: 1x4 10 10 1x2 10x9 0x9 stale }
      - { series: 'waljet_timers_refused{job="waljet", instance="a:9464"}', values: 0x19 2x9 stale }
      - { series: 'waljet_timers_readable{job="waljet", instance="a:9464"}', values: 1x29 0x10 }
    promql_expr_test:
      - expr: &timers count by (alertname, database) (ALERTS{alertstate="firing"})
        eval_time: 9m
      - expr: *timers
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="WaljetTimersOverdue", database="db:5432/shop"}', value: 1 }
      - expr: *timers
        eval_time: 28m
        exp_samples:
          - { labels: '{alertname="WaljetTimersRefused", database="db:5432/shop"}', value: 1 }
      - expr: *timers
        eval_time: 38m
        exp_samples:
          - { labels: '{alertname="WaljetTimersOverdue", database="db:5432/shop"}', value: 1 }

  - name: problems without an alert of their own raise the general one, and the others do not
    interval: 1m
    input_series:
      - { series: 'waljet_relay_info{job="waljet", instance="a", database="shop", slot="waljet", stream="OUTBOX"}', values: 1x40 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="outbox", state="column missing"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="outbox", state="not read"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="outbox", state="read-only"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="outbox", state="table dropped"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="outbox", state="table waits"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="outbox", state="unsent rows"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="timers", state="paused"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="timers", state="outdated"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="consumer", state="backfill"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="consumer", state="wrong type"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="webhooks", state="late"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="webhooks", state="lost events"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="webhooks", state="no deliverer"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="webhooks", state="no public types"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="target", state="events expire"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="target", state="no tenant"}', values: 1x20 }
      # These have other alerts, or are only a note.
      - { series: 'waljet_problems{job="waljet", instance="a", part="consumer", state="paused"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="consumer", state="late"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="target", state="paused"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="timers", state="overdue"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="webhooks", state="not listed"}', values: 1x20 }
      # A relay with a role of its own may not see every part.
      - { series: 'waljet_problems{job="waljet", instance="a", part="durable consumer", state="not seen"}', values: 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="webhooks", state="not seen"}', values: 1x20 }
    promql_expr_test:
      - expr: &problems count by (part) (ALERTS{alertstate="firing", alertname="WaljetProblem"})
        eval_time: 14m
      - expr: *problems
        eval_time: 16m
        exp_samples:
          - { labels: '{part="outbox"}', value: 6 }
          - { labels: '{part="timers"}', value: 2 }
          - { labels: '{part="consumer"}', value: 2 }
          - { labels: '{part="webhooks"}', value: 4 }
          - { labels: '{part="target"}', value: 2 }

  - name: the cleanup fails for a while, and later for good, next to a standby
    interval: 1m
    input_series:
      - { series: 'waljet_relay_info{job="waljet", instance="a", database="shop", slot="waljet", stream="OUTBOX"}', values: 1x40 }
      - { series: 'waljet_relay_info{job="waljet", instance="b", database="shop", slot="waljet", stream="OUTBOX"}', values: 1x40 }
      - { series: 'waljet_problems{job="waljet", instance="a", part="outbox", state="not cleaned up"}', values: 1x9 0x9 1x20 }
      - { series: 'waljet_problems{job="waljet", instance="b", part="outbox", state="not cleaned up"}', values: 0x40 }
    alert_rule_test:
      - eval_time: 19m
        alertname: WaljetProblem
      - eval_time: 36m
        alertname: WaljetProblem
        exp_alerts:
          - exp_labels: { severity: warning, job: waljet, database: shop, slot: waljet, stream: OUTBOX, part: outbox, state: not cleaned up }
            exp_annotations:
              summary: 'The relay of shop reports a problem: outbox, not cleaned up'
              description: Run waljet status with the relay's configuration. It explains the problem, and prints how to fix it.
              runbook: docs/reference/alerts.md#waljetproblem

  - name: a relay that is gone, of two slots
    interval: 30s
    input_series:
      - series: 'waljet_relay_info{job="waljet", instance="a:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x10 stale
      - series: 'waljet_ready{job="waljet", instance="a:9464"}'
        values: 1x10 stale
      - series: 'waljet_relay_info{job="waljet", instance="c:9464", database="db:5432/billing", slot="waljet", stream="BILLING"}'
        values: 1x60
      - series: 'waljet_ready{job="waljet", instance="c:9464"}'
        values: 1x60
    alert_rule_test:
      - eval_time: 10m
        alertname: WaljetGone
        exp_alerts:
          - exp_labels: { severity: critical, job: waljet, database: 'db:5432/shop', slot: waljet, stream: OUTBOX }
            exp_annotations:
              summary: No relay is running for slot waljet of db:5432/shop
              description: >-
                Prometheus cannot reach any relay for this slot, and PostgreSQL retains WAL until one runs. Run waljet status to see why. If it
                reports that events may be missing, run waljet repair. Then start the relay again.
              runbook: docs/reference/alerts.md#waljetgone

  - name: no relay at all
    interval: 30s
    input_series:
      - series: up{job="other"}
        values: 1x20
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="WaljetGone"}', value: 1 }

  - name: nightly comparisons
    # The last runs began 25 hours and 50 minutes before the test.
    interval: 4m
    input_series:
      - series: node_systemd_unit_state{name="waljet-verify.service", state="failed", instance="failed"}
        values: 1x5
      - series: node_systemd_unit_state{name="waljet-verify.service", state="failed", instance="passed"}
        values: 0x5
      - series: node_systemd_timer_last_trigger_seconds{name="waljet-verify.timer", instance="passed"}
        values: -93000x5
      - series: node_systemd_timer_last_trigger_seconds{name="waljet-verify.timer", instance="new"}
        values: 0x5
      - series: kube_cronjob_status_last_schedule_time{cronjob="waljet-verify", namespace="passed"}
        values: -93000x5
      - series: kube_cronjob_status_last_successful_time{cronjob="waljet-verify", namespace="passed"}
        values: -92900x5
      - series: kube_cronjob_status_active{cronjob="waljet-verify", namespace="passed"}
        values: 0x5
      - series: kube_cronjob_status_last_schedule_time{cronjob="waljet-verify", namespace="failed"}
        values: -93000x5
      - series: kube_cronjob_status_last_successful_time{cronjob="waljet-verify", namespace="failed"}
        values: -179000x5
      - series: kube_cronjob_status_active{cronjob="waljet-verify", namespace="failed"}
        values: 0x5
      - series: kube_cronjob_status_last_schedule_time{cronjob="waljet-verify", namespace="running"}
        values: -93000x5
      - series: kube_cronjob_status_last_successful_time{cronjob="waljet-verify", namespace="running"}
        values: -179000x5
      - series: kube_cronjob_status_active{cronjob="waljet-verify", namespace="running"}
        values: 1x5
      - series: kube_cronjob_status_last_schedule_time{cronjob="waljet-verify", namespace="never-passed"}
        values: -93000x5
      - series: kube_cronjob_status_active{cronjob="waljet-verify", namespace="never-passed"}
        values: 0x5
    promql_expr_test:
      - expr: sum by (alertname, instance, namespace) (ALERTS{alertname=~"WaljetVerify.*", alertstate="firing"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="WaljetVerifyFailed", instance="failed"}', value: 1 }
          - { labels: '{alertname="WaljetVerifyFailed", namespace="failed"}', value: 1 }
          - { labels: '{alertname="WaljetVerifyFailed", namespace="never-passed"}', value: 1 }
      - expr: sum(ALERTS{alertname="WaljetVerifyNotRun", alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{}', value: 5 }

  - name: a consumer that two relays watch has short faults, and then lasting ones
    interval: 30s
    input_series:
      - series: 'waljet_consumer_running{job="waljet", instance="a:9464", database="db:5432/shop", consumer="billing"}'
        values: 1x4 0 1x24 0x30
      - series: 'waljet_consumer_running{job="waljet", instance="b:9464", database="db:5432/shop", consumer="billing"}'
        values: 1x4 0 1x24 0x30
      - series: 'waljet_consumer_lag_seconds{job="waljet", instance="a:9464", database="db:5432/shop", consumer="billing"}'
        values: 2x4 400 2x24 400x30
      - series: 'waljet_consumer_dead_letters{job="waljet", instance="a:9464", database="db:5432/shop", consumer="billing"}'
        values: 0x30 2x30
      - series: 'waljet_consumer_wait_cause{job="waljet", instance="a:9464", database="db:5432/shop", consumer="billing", cause="dead letters"}'
        values: _x31 1x30
      - series: 'waljet_consumer_dead_letters{job="waljet", instance="a:9464", database="db:5432/shop", consumer="passed long ago"}'
        values: 2x61
      - series: 'waljet_consumer_gap{job="waljet", instance="a:9464", database="db:5432/shop", consumer="billing"}'
        values: 0x4 1 0x24 1x30
      - series: 'waljet_consumers_readable{job="waljet", instance="a:9464", database="db:5432/shop"}'
        values: 1x30 0x30
      - series: 'waljet_consumers_readable{job="waljet", instance="b:9464", database="db:5432/shop"}'
        values: 0x61
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", alertname=~"WaljetConsumer.*"}[15m])
        eval_time: 15m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname=~"WaljetConsumer.*"})
        eval_time: 28m
        exp_samples:
          - { labels: '{alertname="WaljetConsumerStopped"}', value: 1 }
          - { labels: '{alertname="WaljetConsumerLate"}', value: 1 }
          - { labels: '{alertname="WaljetConsumerDeadLetters"}', value: 1 }
          - { labels: '{alertname="WaljetConsumerGap"}', value: 1 }
          - { labels: '{alertname="WaljetConsumersUnreadable"}', value: 1 }

  - name: some tasks fail, and then all
    interval: 1m
    input_series:
      - series: 'waljet_dispatch_failed_tasks_total{instance="a:9466", consumer="billing", database="shop"}'
        values: 0+5x40
      - series: 'waljet_dispatch_events_total{instance="a:9466", consumer="billing", database="shop"}'
        values: 0+100x20 2000x20
    promql_expr_test:
      - expr: &failing sum by (alertname) (ALERTS{alertstate="firing", alertname="WaljetWorkersFail"})
        eval_time: 20m
        exp_samples: []
      - expr: *failing
        eval_time: 35m
        exp_samples: [{ labels: '{alertname="WaljetWorkersFail"}', value: 1 }]

  - name: workers are deployed, then lack a handler, then end, and then the dispatcher stops and disappears
    interval: 1m
    input_series:
      - series: 'waljet_dispatch_ready{job="dispatch", instance="a:9466"}'
        values: 1x59 stale
      - series: 'waljet_dispatch_active{job="dispatch", instance="a:9466", consumer="billing", database="shop"}'
        values: 1x4 0 1x43 0x9 stale
      - series: 'waljet_dispatch_workers{job="dispatch", instance="a:9466", consumer="billing", database="shop"}'
        values: 2x9 0 2x18 0x19 stale
      - series: 'waljet_dispatch_unserved_type{instance="a:9466", consumer="billing", database="shop", type="a.b"}'
        values: _x14 1x34 stale
    promql_expr_test:
      - expr: &workers sum by (alertname) (ALERTS{alertstate="firing", alertname=~"Waljet(Dispatcher.*|.*Workers?)"})
        eval_time: 20m
        exp_samples: []
      - expr: *workers
        eval_time: 28m
        exp_samples: [{ labels: '{alertname="WaljetTypeWithoutWorker"}', value: 1 }]
      - expr: *workers
        eval_time: 45m
        exp_samples: [{ labels: '{alertname="WaljetNoWorkers"}', value: 1 }]
      - expr: *workers
        eval_time: 55m
        exp_samples: [{ labels: '{alertname="WaljetDispatcherStopped"}', value: 1 }]
      - expr: *workers
        eval_time: 70m
        exp_samples: [{ labels: '{alertname="WaljetDispatcherStopped"}', value: 1 }]

  - name: a provider is away for a moment, and then for ten minutes while the dispatcher is replaced
    interval: 1m
    input_series:
      - series: 'waljet_dispatch_handler_state{instance="a:9466", consumer="mail", database="shop", handler="user.created", state="down"}'
        values: _x3 1 stale _x5 1x4 stale
      - series: 'waljet_dispatch_handler_state{instance="b:9466", consumer="mail", database="shop", handler="user.created", state="down"}'
        values: _x15 1x4 stale
      - series: 'waljet_dispatch_handler_state{instance="a:9466", consumer="mail", database="shop", handler="user.created", state="limited"}'
        values: 1x2 stale _x17 1x9
    promql_expr_test:
      - expr: &handlers sum by (alertname) (ALERTS{alertstate="firing", alertname!="WaljetGone"})
        eval_time: 5m
        exp_samples: []
      - expr: *handlers
        eval_time: 12m
        exp_samples: [{ labels: '{alertname="WaljetHandlerDown"}', value: 1 }]
      - expr: *handlers
        eval_time: 16m
        exp_samples: [{ labels: '{alertname="WaljetHandlerDown"}', value: 1 }]
      - expr: *handlers
        eval_time: 22m
        exp_samples: []

  - name: one event fails, then a few of very many, and then a provider refuses most of 300 mails
    interval: 1m
    input_series:
      - series: 'waljet_dispatch_failures_total{instance="a:9466", consumer="mail", database="shop"}'
        values: 0 10+1x8 18+100x9 918x9 918+660x3 3113x9
      - series: 'waljet_dispatch_events_total{instance="a:9466", consumer="mail", database="shop"}'
        values: 0+1x9 9+5000x9 45009+1x9 45018+57x13
    promql_expr_test:
      - expr: *handlers
        eval_time: 8m
        exp_samples: []
      - expr: *handlers
        eval_time: 18m
        exp_samples: []
      - expr: *handlers
        eval_time: 33m
        exp_samples: [{ labels: '{alertname="WaljetHandlersFailOften"}', value: 1 }]
      - expr: *handlers
        eval_time: 42m
        exp_samples: []

  - name: the first dead letter of a dispatcher is seen
    interval: 1m
    input_series:
      - series: 'waljet_dispatch_dead_letters_total{instance="a:9466", consumer="mail", database="shop"}'
        values: 0x4 1x30
    promql_expr_test:
      - expr: *handlers
        eval_time: 4m
        exp_samples: []
      - expr: *handlers
        eval_time: 7m
        exp_samples: [{ labels: '{alertname="WaljetNewDeadLetters"}', value: 1 }]
      - expr: *handlers
        eval_time: 25m
        exp_samples: []

  - name: workers return their tasks for a moment, and then for good
    interval: 1m
    input_series:
      - series: 'waljet_dispatch_tasks_returned{instance="a:9466", consumer="mail", database="shop"}'
        values: 0 1 0x7 1x9
    promql_expr_test:
      - expr: *handlers
        eval_time: 3m
        exp_samples: []
      - expr: *handlers
        eval_time: 13m
        exp_samples: [{ labels: '{alertname="WaljetTasksReturned"}', value: 1 }]

  - name: a pause is forgotten
    interval: 1m
    input_series:
      - series: 'waljet_dispatch_paused_type{instance="a:9466", consumer="mail", database="shop", type="*"}'
        values: 1x70
    promql_expr_test:
      - expr: *handlers
        eval_time: 55m
        exp_samples: []
      - expr: *handlers
        eval_time: 65m
        exp_samples: [{ labels: '{alertname="WaljetConsumerPaused"}', value: 1 }]

  - name: the database holds as many events as it may
    interval: 1m
    input_series:
      - series: 'waljet_dispatch_move_limit_reached{instance="a:9466", consumer="mail", database="shop"}'
        values: 0x4 1 1 0 1 0 1x9
    promql_expr_test:
      - expr: *handlers
        eval_time: 8m
        exp_samples: []
      - expr: *handlers
        eval_time: 11m
        exp_samples: [{ labels: '{alertname="WaljetMoveLimitReached"}', value: 1 }]

  - name: events wait for a limit, or behind a slow handler, a busy aggregate or another tenant
    interval: 1m
    input_series:
      - series: 'waljet_consumer_lag_seconds{instance="a:9464", consumer="mail", database="shop"}'
        values: 0+60x9
      - series: 'waljet_consumer_wait_cause{instance="a:9464", consumer="mail", database="shop", cause="limited"}'
        values: 1x9
      - series: 'waljet_consumer_wait_cause{instance="a:9464", consumer="mail", database="shop", cause="retrying"}'
        values: 1x9
      - series: 'waljet_consumer_lag_seconds{instance="a:9464", consumer="stock", database="shop"}'
        values: 0+60x9
    alert_rule_test:
      - eval_time: 8m
        alertname: WaljetConsumerLate
        exp_alerts:
          - exp_labels: { severity: warning, consumer: mail, database: shop }
            exp_annotations:
              summary: Consumer mail of shop is 8m 0s late
              description: 'Why its events are waiting: limited; retrying; see waljet consumers.'
              runbook: docs/reference/alerts.md#waljetconsumerlate
          - exp_labels: { severity: warning, consumer: stock, database: shop }
            exp_annotations:
              summary: Consumer stock of shop is 8m 0s late
              description: 'Why its events are waiting: its handlers may be too slow; see waljet consumers.'
              runbook: docs/reference/alerts.md#waljetconsumerlate

  - name: a consumer and a durable consumer stay a little late, and another one catches up
    interval: 1m
    input_series:
      - { series: 'waljet_consumer_lag_seconds{instance="a", consumer="mail", database="shop"}', values: 90x9 }
      - { series: 'waljet_durable_consumer_lag_seconds{instance="a", consumer="mail"}', values: 90x9 }
      - { series: 'waljet_durable_consumer_lag_seconds{instance="a", consumer="brief"}', values: 200x4 0x4 }
    alert_rule_test:
      - eval_time: 5m
        alertname: WaljetConsumerLate
      - eval_time: 7m
        alertname: WaljetConsumerLate
        exp_alerts:
          - exp_labels: { severity: warning, consumer: mail, database: shop }
            exp_annotations:
              summary: Consumer mail of shop is 1m 30s late
              description: 'Why its events are waiting: its handlers may be too slow; see waljet consumers.'
              runbook: docs/reference/alerts.md#waljetconsumerlate
          - exp_labels: { severity: warning, consumer: mail }
            exp_annotations:
              summary: Consumer mail is 1m 30s late
              description: 'Why its events are waiting: its handlers may be too slow; see waljet consumers.'
              runbook: docs/reference/alerts.md#waljetconsumerlate

  - name: consumers have problems without any lag, and each raises one alert
    interval: 1m
    input_series:
      - { series: 'waljet_consumer_wait_cause{instance="a", consumer="a", database="shop", cause="no start"}', values: 1x20 }
      - { series: 'waljet_consumer_wait_cause{instance="a", consumer="b", database="shop", cause="no stream"}', values: 1x20 }
      - { series: 'waljet_consumer_wait_cause{instance="a", consumer="c", database="shop", cause="no dispatcher"}', values: 1x20 }
      - { series: 'waljet_consumer_wait_cause{instance="a", consumer="d", database="shop", cause="stalled"}', values: 1x20 }
      - { series: 'waljet_consumer_wait_cause{instance="a", consumer="e", database="shop", cause="unnamed stream"}', values: 1x20 }
      - { series: 'waljet_consumer_wait_cause{instance="a", consumer="f", database="shop", cause="skipped events"}', values: 1x20 }
      - { series: 'waljet_consumer_wait_cause{instance="b", consumer="f", database="shop", cause="skipped events"}', values: 1x20 }
      - { series: 'waljet_consumer_running{instance="a", consumer="f", database="shop"}', values: 1x20 }
      - { series: 'waljet_consumer_wait_cause{instance="a", consumer="normal", database="shop", cause="limited"}', values: 1x20 }
      - { series: 'waljet_consumer_wait_cause{instance="a", consumer="stopped", database="shop", cause="no dispatcher"}', values: 1x20 }
      - { series: 'waljet_consumer_running{instance="a", consumer="stopped", database="shop"}', values: 0x20 }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing", alertname="WaljetConsumerNeedsOperator"}
        eval_time: 9m
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname=~"WaljetConsumer.*"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="WaljetConsumerNeedsOperator"}', value: 6 }
          - { labels: '{alertname="WaljetConsumerStopped"}', value: 1 }

  - name: a durable consumer gets a message twice, and is later stuck for good
    interval: 1m
    input_series:
      - series: 'waljet_durable_consumer_stuck{job="waljet", instance="a:9464", consumer="billing"}'
        values: 0x4 1 1 0x9 1x10
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", alertname="WaljetDurableConsumerStuck"}[15m])
        eval_time: 15m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname="WaljetDurableConsumerStuck"})
        eval_time: 24m
        exp_samples:
          - { labels: '{alertname="WaljetDurableConsumerStuck"}', value: 1 }

  - name: a target has a short outage, then a long one, and then the deliverer disappears
    interval: 1m
    input_series:
      - series: 'waljet_deliver_active{job="deliver", instance="a:9465"}'
        values: 1x4 0 1x94 stale
      - series: 'waljet_target_healthy{job="deliver", instance="a:9465", target="acme"}'
        values: 1x4 0x9 1x14 0x70
      - series: 'waljet_target_dead_letters{job="deliver", instance="a:9465", target="acme"}'
        values: 0x29 1x70
      - series: 'waljet_target_lag_seconds{job="deliver", instance="a:9465", target="acme"}'
        values: 1x29 600x70
      - series: 'waljet_target_expiry_seconds{job="deliver", instance="a:9465", target="acme"}'
        values: 80000x100
      - series: 'waljet_target_expired_total{job="deliver", instance="a:9465", target="acme"}'
        values: 0x79 3x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", alertname=~"Waljet(Target|Deliverer).*"}[29m])
        eval_time: 29m
        exp_samples: []
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname=~"Waljet(Target|Deliverer).*"})
        eval_time: 95m
        exp_samples:
          - { labels: '{alertname="WaljetTargetUnhealthy"}', value: 1 }
          - { labels: '{alertname="WaljetTargetDeadLetters"}', value: 1 }
          - { labels: '{alertname="WaljetTargetEventsExpire"}', value: 1 }
          - { labels: '{alertname="WaljetTargetEventsLost"}', value: 1 }
      - expr: sum by (alertname) (ALERTS{alertstate="firing", alertname="WaljetDelivererStopped"})
        eval_time: 110m
        exp_samples:
          - { labels: '{alertname="WaljetDelivererStopped"}', value: 1 }

  - name: one target holds the cleanup back for a moment, and another one for good
    interval: 1m
    input_series:
      - series: 'waljet_cleanup_held_seconds{job="relay", instance="a:9464", kind="target", name="brief"}'
        values: _x60 700000x20
      - series: 'waljet_cleanup_held_seconds{job="relay", instance="a:9464", kind="target", name="acme"}'
        values: 700000x80
    promql_expr_test:
      - expr: sum by (name) (ALERTS{alertstate="firing", alertname="WaljetCleanupHeld"})
        eval_time: 70m
        exp_samples:
          - { labels: '{name="acme"}', value: 1 }

  - name: a backlog that grows old or stays late, also behind a pause, unless another alert explains it
    interval: 1m
    input_series:
      - { series: 'waljet_target_lag_seconds{instance="a", target="slow"}', values: 0+60x90 }
      - { series: 'waljet_target_healthy{instance="a", target="slow"}', values: 1x90 }
      - { series: 'waljet_target_dead_letters{instance="a", target="slow"}', values: 0x90 }
      - { series: 'waljet_target_lag_seconds{instance="a", target="steady"}', values: 0 20x89 }
      - { series: 'waljet_target_healthy{instance="a", target="steady"}', values: 1x90 }
      - { series: 'waljet_target_dead_letters{instance="a", target="steady"}', values: 0x90 }
      - { series: 'waljet_target_lag_seconds{instance="a", target="brief"}', values: 600x59 1x30 }
      - { series: 'waljet_target_healthy{instance="a", target="brief"}', values: 1x90 }
      - { series: 'waljet_target_dead_letters{instance="a", target="brief"}', values: 0x90 }
      - { series: 'waljet_target_lag_seconds{instance="a", target="paused"}', values: 0+60x90 }
      - { series: 'waljet_target_healthy{instance="a", target="paused"}', values: 1x90 }
      - { series: 'waljet_target_paused{instance="a", target="paused"}', values: 1x90 }
      - { series: 'waljet_target_dead_letters{instance="a", target="paused"}', values: 0x90 }
      - { series: 'waljet_target_lag_seconds{instance="a", target="down"}', values: 0+60x90 }
      - { series: 'waljet_target_healthy{instance="a", target="down"}', values: 0x90 }
      - { series: 'waljet_target_dead_letters{instance="a", target="down"}', values: 0x90 }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", alertname="WaljetTargetBehind"}[70m])
        eval_time: 70m
        exp_samples: []
      - expr: sum by (target) (ALERTS{alertstate="firing", alertname="WaljetTargetBehind"})
        eval_time: 75m
        exp_samples:
          - { labels: '{target="slow"}', value: 1 }
          - { labels: '{target="steady"}', value: 1 }
          - { labels: '{target="paused"}', value: 1 }

  - name: the parts of a second process fail for a moment, then for good, and then those of the first one, too
    interval: 1m
    input_series:
      - { series: 'waljet_deliver_active{job="waljet", instance="a"}', values: 1x39 0x10 }
      - { series: 'waljet_deliver_ready{job="waljet", instance="a"}', values: 1x39 0x10 }
      - { series: 'waljet_dispatch_ready{job="waljet", instance="a"}', values: 1x39 0x10 }
      - { series: 'waljet_deliver_active{job="waljet", instance="b"}', values: 0x50 }
      - { series: 'waljet_deliver_ready{job="waljet", instance="b"}', values: 1x4 0x2 1x11 0x30 }
      - { series: 'waljet_dispatch_ready{job="waljet", instance="b"}', values: 1x4 0x2 1x11 0x30 }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing", alertname!="WaljetGone"}[19m])
        eval_time: 19m
        exp_samples: []
      - expr: &parts sum by (alertname, instance) (ALERTS{alertstate="firing", alertname!="WaljetGone"})
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="WaljetStandbyDelivererNotReady", instance="b"}', value: 1 }
          - { labels: '{alertname="WaljetStandbyDispatcherNotReady", instance="b"}', value: 1 }
      - expr: *parts
        eval_time: 45m
        exp_samples:
          - { labels: '{alertname="WaljetDelivererStopped"}', value: 1 }
          - { labels: '{alertname="WaljetDispatcherStopped"}', value: 1 }

  - name: one database of a dispatcher is down, and only later a consumer of the other one stops
    interval: 1m
    input_series:
      - { series: 'waljet_dispatch_ready{job="waljet", instance="a"}', values: 0x20 }
      - { series: 'waljet_dispatch_database_readable{job="waljet", instance="a", database="down"}', values: 0x20 }
      - { series: 'waljet_dispatch_database_readable{job="waljet", instance="a", database="shop"}', values: 1x20 }
      - { series: 'waljet_dispatch_active{job="waljet", instance="a", database="shop", consumer="mail"}', values: 1x9 0x10 }
    promql_expr_test:
      - expr: &databases sum by (alertname, database) (ALERTS{alertstate="firing", alertname!="WaljetGone"})
        eval_time: 9m
        exp_samples: [{ labels: '{alertname="WaljetDispatcherDatabaseDown", database="down"}', value: 1 }]
      - expr: *databases
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="WaljetDispatcherDatabaseDown", database="down"}', value: 1 }
          - { labels: '{alertname="WaljetDispatcherStopped", database="shop"}', value: 1 }
