//! Traces: a span for each event, from its commit to its acknowledgement, and for each request of a webhook. They are
//! sent to a collector by OTLP over HTTP.
//!
//! The pipeline reports each finished event to a [`Recorder`]. Sampled events go into a bounded queue. A separate
//! thread makes spans of them (`record`) and sends these (`export`, `collector`). So the collector can never delay an
//! event. If the queue is full, spans are dropped and counted.

mod collector;
mod context;
mod export;
mod headers;
mod record;
mod request;

use std::sync::Arc;
use std::time::Duration;

use prometheus::{IntCounter, IntCounterVec, Opts, Registry};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{info, warn};
use waljet_fault::Fault;
use waljet_job::{Shutdown, halt};
use waljet_pipeline::{DeliveryReport, Observer};

use self::collector::Collector;
use self::context::TraceContext;
use self::export::Exporter;
pub use self::headers::parse_headers;
use self::record::{EventSpanData, Queued, Requests};
pub use self::request::WebhookRequest;
use crate::assemble::AssembledRelay;
use crate::{RelayOptions, TracingOptions};
use waljet_job::error::START;

/// The size of the queue: two seconds of spans at 1,000 events a second, or about a megabyte.
const QUEUE_CAPACITY: usize = 2048;

/// How long the exit waits for the last spans. Together with the drain, this is less than process managers wait.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The running export of traces.
#[derive(Debug)]
pub struct Traces {
    recorder: Arc<Recorder>,
    spans: IntCounterVec,
    /// Dropped to signal that no more spans come.
    open: watch::Sender<()>,
    /// Resolves once all is sent or given up.
    ended: oneshot::Receiver<()>,
}

impl Traces {
    /// Starts the export of traces if it is configured. A problem with traces never stops the publishing of events.
    pub fn of(config: &RelayOptions) -> Option<Self> {
        for why in &config.ignored {
            warn!("{why}");
        }
        let started = Self::start(config.tracing.as_ref()?);
        started.inspect_err(|fault| warn!(code = %fault.code, error = fault.summary(), "traces are not exported")).ok()
    }

    /// Starts the thread that sends them.
    ///
    /// # Errors
    ///
    /// The certificates cannot be read, or the thread cannot be started.
    fn start(options: &TracingOptions) -> Result<Self, Fault> {
        let fault = |error: std::io::Error| halt(START, "could not start the thread that sends traces").cause(error);
        let metric = Opts::new("waljet_trace_spans_total", "Trace spans, by whether they were exported or dropped.");
        let spans = IntCounterVec::new(metric, &["outcome"])
            .map_err(|error| halt(START, "could not make a metric").cause(error))?;
        let [exported, dropped] = ["exported", "dropped"].map(|outcome| spans.with_label_values(&[outcome]));
        let (queue, records) = mpsc::channel(QUEUE_CAPACITY);
        let (open, still_open) = watch::channel(());
        let (ending, ended) = oneshot::channel::<()>();
        let collector = Collector::new(options)?;
        let exporter =
            Exporter::new(records, still_open, collector, Requests::new(options), (exported, dropped.clone()));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(fault)?;
        let thread = std::thread::Builder::new().name("traces".to_owned());
        let work = move || {
            runtime.block_on(exporter.run());
            drop(ending);
            // A DNS lookup that hangs must not delay the exit.
            runtime.shutdown_background();
        };
        thread.spawn(work).map_err(fault)?;
        info!(collector = options.endpoint.host(), sample_ratio = options.sample_ratio, "traces are exported");
        let recorder = Arc::new(Recorder { sample_ratio: options.sample_ratio, queue, dropped });
        Ok(Self { recorder, spans, open, ended })
    }

    /// Attaches tracing to a relay's pipeline.
    pub fn follow(&self, relay: AssembledRelay) -> Result<AssembledRelay, Fault> {
        let recorder = self.recorder(&relay.views.registry)?;
        Ok(AssembledRelay { pipeline: relay.pipeline.observed_by(recorder), ..relay })
    }

    /// Registers the span metric, and returns the span recorder.
    pub fn recorder(&self, registry: &Registry) -> Result<Arc<Recorder>, Fault> {
        registry
            .register(Box::new(self.spans.clone()))
            .map_err(|error| halt(START, "could not register the metrics").cause(error))?;
        Ok(self.recorder.clone())
    }

    /// Sends the remaining spans, with a time limit.
    pub async fn finish(self, shutdown: &mut Shutdown) {
        let Self { recorder, open, ended, .. } = self;
        drop((recorder, open));
        tokio::select! {
            _ = ended => {}
            () = shutdown.aborting() => {}
            () = tokio::time::sleep(FLUSH_TIMEOUT) => warn!("exiting before the collector has accepted the last traces"),
        }
    }
}

/// Samples finished events, and queues them for export.
#[derive(Debug)]
pub struct Recorder {
    sample_ratio: f64,
    queue: mpsc::Sender<Queued>,
    dropped: IntCounter,
}

impl Recorder {
    /// Returns the `traceparent` for the request of a webhook, if its event is sampled.
    pub fn begin_request(&self, traceparent: &str) -> Option<String> {
        request::child(traceparent)
    }

    /// Records the span of a finished webhook request.
    pub fn end_request(&self, ended: WebhookRequest<'_>) {
        if request::span(ended).is_some_and(|span| self.queue.try_send(Queued::Span(span)).is_err()) {
            self.dropped.inc();
        }
    }
}

impl Observer for Recorder {
    fn ended(&self, delivery: &DeliveryReport<'_>) {
        let parent = delivery.message.headers.get("traceparent").and_then(TraceContext::parse);
        let sampled = match &parent {
            Some(parent) => parent.is_sampled(),
            None => self.sample_ratio > 0.0 && fastrand::f64() < self.sample_ratio,
        };
        if !sampled {
            return;
        }
        match self.queue.try_reserve() {
            Ok(permit) => permit.send(Queued::Event(EventSpanData::new(delivery, parent))),
            Err(_) => self.dropped.inc(),
        }
    }
}
