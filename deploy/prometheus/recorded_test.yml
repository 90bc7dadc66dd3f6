# promtool test rules recorded_test.yml
#
# The rules are evaluated as often as the recording was read. For the long cases of rules_test.yml, that would take much longer.

rule_files:
  - rules.yml

evaluation_interval: 5s

tests:
  - name: a frozen broker, with the metrics that a relay reported
    # Read from /metrics every 5 s, with some 20 events committed a second; the broker was frozen (SIGSTOP) after 35 s, for 205 s.
    interval: 5s
    input_series:
      - series: 'waljet_relay_info{job="waljet", instance="a:9464", database="db:5432/shop", slot="waljet", stream="OUTBOX"}'
        values: 1x59
      - series: 'waljet_ready{job="waljet", instance="a:9464"}'
        values: '1x8 0x39 1x10'
      - series: 'waljet_lag_seconds{job="waljet", instance="a:9464"}'
        values: >-
          0x7 4.7 9.7 14.8 19.9 24.9 29.8 34.9 39.9 45 50.1 55.1 60.2 65.3 70.3 75.4 80.5 85.4 90.4 95.4 100.5 105.5
          110.6 115.5 120.6 125.6 130.6 135.6 140.6 145.7 150.7 155.7 160.7 165.7 170.7 175.8 180.8 185.8 190.8 195.8
          200.8 205.8 0x10
      - series: 'waljet_in_flight_events{job="waljet", instance="a:9464"}'
        values: '0x7 90 170 260 340 430 510 600 680 760 850 940 1020 1024x28 0x10'
      - series: 'waljet_events_total{outcome="stored", job="waljet", instance="a:9464"}'
        values: '10 60 140 220 310 400 480 560x41 4260 4360 4450 4550 4640 4730 4830 4920 5020 5110 5200'
      - series: 'waljet_not_ready{reason="nats-timeout", job="waljet", instance="a:9464"}'
        values: '_x9 1 stale _x49'
      - series: 'waljet_not_ready{reason="nats-unreachable", job="waljet", instance="a:9464"}'
        values: '_x10 1x38 stale _x10'
    alert_rule_test:
      - eval_time: 30s
        alertname: WaljetNotReady
      - eval_time: 2m
        alertname: WaljetNotReady
        exp_alerts:
          - exp_labels: { severity: critical, job: waljet, database: 'db:5432/shop', slot: waljet, stream: OUTBOX }
            exp_annotations:
              summary: No events are being published from slot waljet of db:5432/shop
              description: >-
                /readyz and waljet status show the reason and how to fix it. The error code is nats-unreachable (a:9464).
                PostgreSQL retains WAL until the relay resumes.
              runbook: docs/reference/alerts.md#waljetnotready
      - eval_time: 4m55s
        alertname: WaljetNotReady
    promql_expr_test:
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30s
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m50s
        exp_samples:
          - { labels: '{alertname="WaljetLate"}', value: 1 }
          - { labels: '{alertname="WaljetNotReady"}', value: 1 }
          - { labels: '{alertname="WaljetStalled"}', value: 1 }
      - expr: sum by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 4m55s
