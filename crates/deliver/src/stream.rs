//! Reads the stream page by page: one main reader for all targets (webhook endpoints) that keep up, and catch-up scans
//! for the targets that are behind. A reader fails with a `Gap` if events may be missing from the stream.

use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::{self, Context};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, unfold};
use tokio::time::Instant;
use waljet_event::SubjectSpace;
use waljet_fault::Remedy::AcceptWebhookGap;
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_stream::reader::{Gap, Page, Pages, Position, Requests, Stream};

use crate::error::{EXPIRED, GAP, STREAM};

/// How often the main reader inspects the stream while no event arrives.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often an idle scan inspects the stream. A scan is idle only if the last messages have other subjects, and so
/// never arrive. The interval is short because all other scans wait meanwhile.
const SCAN_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many pages the main reader prefetches. It shares its thread with thousands of requests, so it is rarely
/// scheduled. If it ran out of events, HTTP connections would become idle, and be closed and reopened.
const AHEAD: usize = 16;
/// How many pages a scan prefetches.
pub(crate) const SCAN_AHEAD: usize = 4;
/// How many scans stay open, and for how long. Each has a consumer on the server.
const OPEN_SCANS: usize = 4;
const SCAN_TTL: Duration = Duration::from_secs(5);
/// An open scan is reused if it is at most this many messages short of the wanted position. Reading through them is
/// faster than opening a new scan.
const MAX_SKIPPED_MESSAGES: u64 = 1000;

/// The NATS stream from which the deliverer reads events.
#[derive(Clone, Debug)]
pub struct EventSource {
    pub(crate) context: Context,
    requests: Requests,
    pub(crate) stream: String,
    subjects: SubjectSpace,
}

impl EventSource {
    /// Names a stream and the subjects of events. `api_prefix` is usually `$JS.API`.
    #[must_use]
    pub fn new(client: async_nats::Client, api_prefix: &str, (stream, subjects): (&str, &SubjectSpace)) -> Self {
        Self {
            requests: Requests::new(client.clone(), api_prefix),
            context: jetstream::with_prefix(client, api_prefix),
            stream: stream.to_owned(),
            subjects: subjects.clone(),
        }
    }

    /// Lets readers ask the relay's journal (its index of published events) why a sequence has no message.
    #[must_use]
    pub fn with_journal(self, journal: Option<Arc<dyn waljet_stream::Journal>>) -> Self {
        Self { requests: self.requests.with_journal(journal), ..self }
    }

    /// Lets readers fetch from an archive the messages that the built-in NATS server has evicted.
    #[must_use]
    pub fn with_archive(self, archive: Option<Arc<dyn waljet_stream::Archive>>) -> Self {
        Self { requests: self.requests.with_archive(archive), ..self }
    }

    /// Finds the stream, to read several messages of it.
    pub async fn open(&self) -> Result<Stream, Fault> {
        Stream::open(self.requests.clone(), &self.stream, &self.subjects).await.map_err(stream_fault)
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.context.client().connection_state() == async_nats::connection::State::Connected
    }

    /// Checks that the stream can be read by position.
    pub fn check(&self) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async { self.open().await.map(drop) })
    }

    /// Returns how long the stream keeps a message, if that is limited. If it is nearly full, this is the age of its
    /// oldest message.
    pub fn keeps_for(&self) -> BoxFuture<'_, Result<Option<Duration>, Fault>> {
        Box::pin(self.read_limits())
    }

    async fn read_limits(&self) -> Result<Option<Duration>, Fault> {
        let failed =
            |error| Fault::new(STREAM, format!("could not read the limits of stream {:?}", self.stream)).cause(error);
        let stream = self.context.get_stream(&self.stream).await.map_err(failed)?;
        let jetstream::stream::Info { config, state, .. } = stream.cached_info();
        // Nearly full means 90 % of a limit. A limit that is not positive is no limit.
        let is_near = |used: u64, limit: i64| limit > 0 && used >= limit.unsigned_abs() / 10 * 9;
        let is_full = is_near(state.bytes, config.max_bytes) || is_near(state.messages, config.max_messages);
        let removes_old = is_full && config.discard == jetstream::stream::DiscardPolicy::Old;
        let oldest = std::time::SystemTime::from(state.first_timestamp).elapsed().ok().filter(|_| removes_old);
        Ok(oldest.or(Some(config.max_age).filter(|age| !age.is_zero())))
    }

    /// Describes a gap as a fault that an operator has to accept.
    pub(crate) fn gap_fault(&self, gap: Gap) -> Fault {
        let what = match gap {
            Gap::Recreated => "was deleted, or is not the one that the deliverer has read".to_owned(),
            Gap::WentBack => "has lost its newest messages".to_owned(),
            Gap::Expired { from, to } => format!("has lost messages {from} to {to} before the deliverer read them"),
        };
        Fault::new(GAP, format!("stream {:?} {what}: webhook targets may miss events", self.stream))
            .hint(hint!("to accept the loss and continue with the events that the stream has: {}", AcceptWebhookGap))
            .asking_for(AcceptWebhookGap)
    }
}

/// Relabels a fault of the stream reader with the deliverer's error code, `STREAM`. A fault about the stream itself
/// needs an operator, and any other is retried.
pub(crate) fn stream_fault(fault: Fault) -> Fault {
    let action = if fault.code == waljet_stream::STREAM { Action::Halt } else { Action::Retry };
    Fault { code: STREAM, action, ..fault }
}

/// Returns the pages of the main reader. Waiting for the next one is cancel safe.
pub(crate) async fn follow(stream: &Stream, after: Position) -> BoxStream<'static, Result<Page, Gap>> {
    unfold(stream.pages(after, AHEAD, IDLE_POLL_INTERVAL).await, |mut pages| async move {
        Some((next(&mut pages).await, pages))
    })
    .boxed()
}

/// Reads a page. Messages that were removed from its range are only logged, because one erased message must not stop
/// all targets.
async fn next(pages: &mut Pages) -> Result<Page, Gap> {
    let page = pages.next().await?;
    if let Some((from, to)) = page.removed {
        let hint = hint!(
            "an event whose outbox row was deleted cannot be recovered; if the rows still exist, add a name to \
             deliver.replays, and run {} with that name",
            command("replay")
        );
        tracing::error!(
            code = %EXPIRED,
            from,
            to,
            hint = %hint.printed(),
            "messages were removed from the stream that may have been for a target"
        );
    }
    Ok(page)
}

/// The open scans, with the most recently used one last.
#[derive(Debug, Default)]
pub(crate) struct Scans(Vec<Scan>);

#[derive(Debug)]
struct Scan {
    pages: Pages,
    /// The last page, kept because a target often has capacity for only a part of it.
    page: Arc<Page>,
    last_used_at: Instant,
}

impl Scans {
    /// Returns the page that contains the first message after the sequence `after`.
    pub(crate) async fn page(&mut self, stream: &Stream, after: u64) -> Result<Arc<Page>, Gap> {
        // Reuse the closest open scan that is at or shortly before `after`. Otherwise open one, and close the least
        // recently used scans beyond the limit.
        let nearby_scans = self
            .0
            .iter()
            .enumerate()
            .filter(|(_, scan)| (scan.page.after..scan.page.to.sequence + MAX_SKIPPED_MESSAGES).contains(&after));
        let mut scan = match nearby_scans.max_by_key(|(_, scan)| scan.page.after) {
            Some((index, _)) => self.0.remove(index),
            None => {
                self.0.drain(..self.0.len().saturating_sub(OPEN_SCANS - 1));
                let page = empty_page(after);
                Scan {
                    pages: stream.pages(page.to, SCAN_AHEAD, SCAN_POLL_INTERVAL).await,
                    page,
                    last_used_at: Instant::now(),
                }
            }
        };
        // Read on until a page reaches past `after`. If expired messages do, their gap is returned instead, and the
        // scan stays open behind it.
        let mut page = Ok(scan.page.clone());
        while scan.page.to.sequence <= after {
            page = next(&mut scan.pages).await.map(Arc::new);
            scan.page = match &page {
                Ok(page) => page.clone(),
                Err(Gap::Expired { to, .. }) => empty_page(*to),
                Err(gap) => return Err(*gap),
            };
        }
        self.0.push(Scan { last_used_at: Instant::now(), ..scan });
        page
    }

    pub(crate) fn close_unused(&mut self) {
        self.0.retain(|scan| scan.last_used_at.elapsed() < SCAN_TTL);
    }
}

fn empty_page(after: u64) -> Arc<Page> {
    Arc::new(Page { after, events: Vec::new(), to: Position::new(after, 0), removed: None })
}
