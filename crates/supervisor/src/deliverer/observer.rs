//! The state, the metrics and the traces of the deliverer (the webhook sender) in this process.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use prometheus::{Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts, Registry};
use waljet_deliver::{DelivererState, EndedRequest, Observer};

use waljet_relay::spans::{Recorder, WebhookRequest};

/// After this long without a heartbeat, the liveness probe fails.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);

/// The values of the label `attempt`.
const ATTEMPT_LABELS: [&str; 10] = ["1", "2", "3", "4", "5", "6", "7", "8", "9", "10+"];

/// Receives the deliverer's reports, and keeps them for the health probes and for Prometheus.
pub(crate) struct ProcessObserver {
    pub(crate) registry: Registry,
    /// `None` during startup.
    state: Mutex<Option<DelivererState>>,
    /// The time of the last heartbeat.
    alive_at: Mutex<Instant>,
    active: IntGauge,
    ready: IntGauge,
    requests: IntCounterVec,
    delivered: IntCounter,
    /// For each attempt number, the counters of delivered and of failed requests.
    attempts: [[IntCounter; 2]; ATTEMPT_LABELS.len()],
    dead_letters: IntCounter,
    /// The durations of the requests.
    seconds: Histogram,
    traces: Option<Arc<Recorder>>,
}

impl ProcessObserver {
    pub(crate) fn new(registry: Registry, traces: Option<Arc<Recorder>>) -> Result<Self, prometheus::Error> {
        let active = IntGauge::new(
            "waljet_deliver_active",
            "1 if this process delivers; 0 if it stands by or waits for a server.",
        )?;
        let ready = IntGauge::new("waljet_deliver_ready", "1 if this process delivers, or could take over.")?;
        let requests = IntCounterVec::new(
            Opts::new("waljet_deliver_requests_total", "Requests of this process, by their result."),
            &["result"],
        )?;
        let seconds = HistogramOpts::new("waljet_deliver_request_seconds", "How long requests have taken.");
        let seconds =
            Histogram::with_opts(seconds.buckets(vec![0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0]))?;
        let attempts = Opts::new("waljet_deliver_attempts_total", "Requests of this process, by attempt number.");
        let attempts = IntCounterVec::new(attempts, &["attempt", "outcome"])?;
        let dead_letters =
            IntCounter::new("waljet_deliver_dead_letters_total", "Events that became dead letters in this process.")?;
        registry.register(Box::new(attempts.clone()))?;
        registry.register(Box::new(dead_letters.clone()))?;
        registry.register(Box::new(active.clone()))?;
        registry.register(Box::new(ready.clone()))?;
        registry.register(Box::new(requests.clone()))?;
        registry.register(Box::new(seconds.clone()))?;
        Ok(Self {
            registry,
            state: Mutex::default(),
            alive_at: Mutex::new(Instant::now()),
            active,
            ready,
            delivered: requests.with_label_values(&["delivered"]),
            requests,
            attempts: ATTEMPT_LABELS
                .map(|label| ["delivered", "failed"].map(|outcome| attempts.with_label_values(&[label, outcome]))),
            dead_letters,
            seconds,
            traces,
        })
    }

    /// Records heartbeats, which prove that the deliverer's thread still runs its tasks. Runs until dropped.
    pub(super) async fn record_heartbeats(self: Arc<Self>) {
        loop {
            *self.alive_at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
            tokio::time::sleep(LIVENESS_TIMEOUT / 10).await;
        }
    }

    pub(super) fn is_alive(&self) -> bool {
        self.alive_at.lock().unwrap_or_else(PoisonError::into_inner).elapsed() < LIVENESS_TIMEOUT
    }

    pub(crate) fn current(&self) -> Option<DelivererState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Observer for ProcessObserver {
    fn state(&self, state: &DelivererState) {
        self.active.set((*state == DelivererState::Delivering).into());
        self.ready.set(matches!(state, DelivererState::Delivering | DelivererState::Standby).into());
        *self.state.lock().unwrap_or_else(PoisonError::into_inner) = Some(state.clone());
    }

    fn trace(&self, traceparent: &str) -> Option<String> {
        self.traces.as_ref()?.begin_request(traceparent)
    }

    fn dead_letter(&self) {
        self.dead_letters.inc();
    }

    fn ended(&self, request: &EndedRequest<'_>) {
        tracing::debug!(target: waljet_ops::RESULTS, "{}", describe_request(request));
        self.seconds.observe(request.attempt.latency_ms / 1000.0);
        match request.attempt.reason {
            None => self.delivered.inc(),
            Some(reason) => self.requests.with_label_values(&[reason.to_string()]).inc(),
        }
        // Attempts count from 1, and the last label collects all later ones.
        let counters = &self.attempts[(request.attempt.attempt as usize).clamp(1, ATTEMPT_LABELS.len()) - 1];
        // Index 0 counts delivered requests, and index 1 failed ones (those with a `reason`).
        counters[usize::from(request.attempt.reason.is_some())].inc();
        if let Some((traces, (parent, traceparent))) = self.traces.as_ref().zip(request.trace) {
            let EndedRequest { target, attempt, .. } = request;
            let [event_id, _] = attempt.id_and_type();
            traces.end_request(WebhookRequest {
                parent,
                traceparent,
                target: &target.name,
                host: target.host(),
                event_id: &event_id,
                attempt: attempt.attempt.into(),
                at: waljet_event::Timestamp(attempt.at.0),
                latency_ms: attempt.latency_ms,
                status: attempt.status.map(Into::into),
                failure: attempt.reason.map(|reason| (reason.to_string(), reason.explain(attempt.status))),
            });
        }
    }
}

/// Describes a request for `waljet dev`.
fn describe_request(EndedRequest { target, attempt, .. }: &EndedRequest<'_>) -> String {
    let result = match attempt.reason {
        None => "delivered".to_owned(),
        Some(reason) => format!("attempt {} failed: {}", attempt.attempt, reason.explain(attempt.status)),
    };
    let [id, event_type] = attempt.id_and_type();
    format!("webhook  {}  {event_type}  id={id}  {result}", target.name)
}
