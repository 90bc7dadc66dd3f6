//! Opens a generation: a publishing session that lasts until the first failure. The steps are:
//!
//! 1. Connect, and subscribe to the generation's reply subjects.
//! 2. Read the stream's state and its *tail* (the relay's last event), and check that it has lost no messages.
//! 3. Choose the publisher mode.
//! 4. *Read back* which of the unconfirmed events are already stored, so that the relay skips them.
//!
//! A replay (`waljet replay`) uses the same steps to publish *copies* of old events.

use std::sync::Arc;
use std::time::Duration;

use async_nats::Client;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};
use waljet_event::Position;
use waljet_fault::{Action, Fault};
use waljet_pipeline::read_back::{ReadBackScope, read_back, read_copies};
use waljet_pipeline::{LowWatermark, Missing, Opened, PublisherMode, ReadBack, Sharing, StreamMark, StreamSample};

use crate::connect::api::{JetStreamApi, StreamInfo, nanos};
use crate::connect::client::{ApiConnection, Reconnect, addresses};
use crate::connect::raw_connection::{self, RawConnection};
use crate::options::{DEFAULT_CONNECT_TIMEOUT, Matching, ModeChoice, NatsOptions, StreamOptions, without_credentials};
use crate::publish::atomic::AtomicUnits;
use crate::publish::fast::{FastBatchOptions, FastBatches, Verification};
use crate::publish::generation::Generation;
use crate::publish::in_flight::InFlightMessages;
use crate::publish::limits::SizeLimits;
use crate::publish::mode::StreamTraits;
use crate::publish::sink_state::{JetStreamSink, no_generation};
use crate::publish::snapshot::SinkWatch;
use crate::publish::verifier::{SharedStream, Verifier};
use crate::publish::{atomic, fast};
use crate::read::scan::front_removed;
use crate::read::tail;
use crate::read::tail::Tail;
use crate::{error, sharing};

/// How long connecting to the stream's leader may delay a generation. Any other server works too, only more slowly.
const LEADER_TIMEOUT: Duration = Duration::from_millis(250);

impl JetStreamSink {
    /// Opens a generation that resumes at the WAL position `from`. `seen` is the stream's *mark*: its last known
    /// sequence and event, from which the relay can tell whether the stream has lost messages since.
    pub(crate) async fn open_generation(
        &mut self,
        from: &Position,
        seen: Option<&StreamMark>,
        low_watermark: Option<LowWatermark>,
    ) -> Result<Opened, Fault> {
        // When events are matched by id, every read-back starts where the first generation did: any event from there on
        // may already be stored, even if that generation failed.
        let first_from = *self.first_from.get_or_insert(*from);
        let api = self.ensure_connected().await?;
        self.generations += 1;
        let inbox = self.connection.as_ref().ok_or_else(no_generation)?.client.new_inbox();
        let prefix = format!("{inbox}.{}.", self.generations);
        // Subscribe before reading the stream: the round trip ensures that everything sent earlier on this connection
        // has arrived.
        let max_payload = self.subscribe_to_replies(&format!("{prefix}>")).await?;
        let began = Instant::now();
        // A replay publishes copies. They are not in WAL order, so a replay needs no tail and verifies nothing.
        let is_replay = matches!(self.publisher.matching, Matching::Copies | Matching::AllCopies);
        let (info, tail) =
            if is_replay { self.read_state_for_replay(&api).await? } else { self.read_state(&api, seen).await? };
        if tail.other_publisher {
            self.note_other_publisher();
        }
        if tail.copies {
            self.modes.note_replay_copies(Instant::now());
        }
        let started_at = *self.first_sequence.get_or_insert(info.state.last_seq);
        let sharing = Sharing {
            is_declared: self.publisher.shared,
            has_seen_publisher: tail.copies || self.watch.borrow().foreign_publisher,
            ..sharing::of(&info, &self.stream.subject_space)
        };
        // For a replay, the relay is another publisher.
        let mode = self.choose_mode(&info, is_replay || sharing.expects_other_publishers())?;
        let StreamOptions { stream, subject_space, .. } = &self.stream;
        let seen = seen.filter(|seen| seen.stream == *stream);
        let matching = self.publisher.matching;
        let scope = ReadBackScope {
            from: if matching == Matching::Id { first_from } else { *from },
            matching,
            known: seen.and_then(|seen| seen.event),
            // Skip the messages that predate the relay, unless the tail is now below that boundary. Then the stream has
            // lost messages, and has reused their sequences for later events.
            first: if tail.sequence >= self.history_end { self.history_end } else { 0 },
            compares_subjects: self.publisher.shared && info.config.subject_transform.is_none(),
            low_watermark: low_watermark.filter(|_| seen.is_some_and(|seen| seen.created == info.created)),
            ..tail.scope()
        };
        // Later read-backs need not search the messages that predate the relay's takeover of the stream.
        self.history_end = tail.history.as_ref().map_or(scope.first, |history| history.first);
        let mut scan = self.scan(&api, &info);
        let (mut stored, mut read_back) = match matching {
            Matching::Position | Matching::Id => read_back(&mut scan, scope).await?,
            Matching::Copies => read_copies(&mut scan, started_at).await?,
            Matching::AllCopies => read_copies(&mut scan, 0).await?,
        };
        let shared_stream = SharedStream {
            api: api.clone(),
            name: stream.clone(),
            info: info.clone(),
            space: subject_space.clone(),
            compares_subjects: scope.compares_subjects,
            started_at,
            reads_all: Arc::clone(&self.reads_all_batches),
            reader: OnceCell::new(),
            is_consumer_refused: false.into(),
        };
        // An earlier process may have stored unconfirmed events under other subjects, where no read-back looks.
        if self.publisher.matching == Matching::Position {
            stored.ids.extend(Box::pin(self.former_events(&api, (&info, &tail), seen, from)).await?);
        }
        if !is_replay
            && read_back.missing != Some(Missing::Everything)
            && self.was_duplicate_consumed(&api, &info).await?
        {
            read_back.missing = Some(Missing::Between);
        }
        // Events that the verifier has found in the stream count as stored too, until they are confirmed.
        self.recognized.retain(|(_, position)| from.at_or_before(position));
        stored.ids.extend(self.recognized.iter().map(|(id, _)| *id));
        // The random part of the inbox makes the batch ids unique among all clients.
        let id = inbox.rsplit('.').next().unwrap_or_default();
        let may_have_other_publishers = is_replay || sharing.may_have_other_publishers();
        let removes_at_once = info.removes_consumed() || info.config.max_msgs_per_subject > 0;
        let batches = (mode == PublisherMode::Fast).then(|| {
            FastBatches::new(FastBatchOptions {
                id: id.to_owned(),
                window: self.publisher.window,
                replicated: info.config.num_replicas > 1,
                shared: may_have_other_publishers,
                duplicate_window: nanos(info.config.duplicate_window),
            })
            .verified_by(match is_replay {
                true => Verification::None,
                false if removes_at_once => Verification::Impossible,
                false => Verification::ReadBack,
            })
        });
        let units = (mode == PublisherMode::Atomic).then(|| {
            let options = atomic::AtomicOptions {
                id: id.to_owned(),
                shared: may_have_other_publishers,
                singly: self.atomic.singly(),
            };
            AtomicUnits::new(options, info.state.last_seq)
        });
        let base = info.state.last_seq;
        let max_in_flight = if mode == PublisherMode::Serial { 1 } else { self.publisher.window };
        self.generation = Some(Generation {
            prefix,
            mode,
            batches,
            units,
            verifier: (!is_replay).then(|| Verifier::new(shared_stream, self.publisher.window, Instant::now())),
            has_other_publishers: may_have_other_publishers,
            base,
            expected: base,
            limits: SizeLimits::of(max_payload, &info),
            max_in_flight,
            in_flight: InFlightMessages::with_capacity(max_in_flight),
            stored: 0,
            last_sequence: base,
            last_event: tail.event(),
            ending: None,
        });
        self.watch.send_modify(|watch| update_snapshot(watch, &info, mode));
        Ok(Opened {
            stream: self.stream.stream.clone(),
            mode,
            created: info.created,
            last_sequence: base,
            tail: tail.event(),
            stored,
            read_back: ReadBack {
                messages: tail.messages_read + read_back.messages,
                took: began.elapsed(),
                tail_commit_time: tail.commit_time,
                has_other_publishers: may_have_other_publishers,
                removes_at_once,
                ..read_back
            },
            max_in_flight,
            max_batch: if mode == PublisherMode::Atomic { self.atomic.max_batch } else { 1 },
        })
    }

    /// Returns whether consumers may have removed the message that caused the last duplicate. Consumers remove messages
    /// in any order, even during a read-back, so an event that the read-back did not find may still have been stored.
    async fn was_duplicate_consumed(&self, api: &JetStreamApi, info: &StreamInfo) -> Result<bool, Fault> {
        let Some(sequence) = self.last_duplicate.filter(|_| info.removes_consumed()) else { return Ok(false) };
        let stream = &self.stream.stream;
        if api.head(stream, sequence).await.map_err(|error| error.fault("read back the stream", stream))?.is_none() {
            return Ok(true);
        }
        // In `fast` mode, an acknowledgement does not name the sequence of the duplicate, so the lookup above proves
        // nothing. Assume the worst if the stream has removed any message.
        if self.watch.borrow().mode != Some(PublisherMode::Fast) {
            return Ok(false);
        }
        let now = api.state(stream).await?.state;
        Ok(now.num_deleted > 0 || now.first_seq != info.state.first_seq)
    }

    /// Returns an API client, reconnecting first if necessary.
    async fn ensure_connected(&mut self) -> Result<JetStreamApi, Fault> {
        if self.connection.as_ref().is_none_or(|connection| !connection.is_intact()) {
            self.disconnect();
            let connection = ApiConnection::open(&self.nats, &self.known_servers, Reconnect::Once).await?;
            let info = connection.client.server_info();
            self.remember_servers(&connection.announced());
            self.watch.send_modify(|watch| {
                watch.connected = true;
                watch.server = Some(info.server_name);
                watch.server_version = Some(info.version);
            });
            self.connection = Some(connection);
            self.shared_api.send_replace(self.api(self.nats.connect_timeout));
        }
        self.api(self.nats.connect_timeout).ok_or_else(no_generation)
    }

    /// Subscribes to `filter` on the raw connection, reconnecting first if necessary. Returns the server's
    /// `max_payload`.
    async fn subscribe_to_replies(&mut self, filter: &str) -> Result<usize, Fault> {
        let limit = self.nats.connect_timeout;
        if let Some(mut raw_connection) = self.raw_connection.take() {
            // Data of an earlier generation that was not written yet must never be written.
            if raw_connection.is_idle() && raw_connection.subscribe(filter, limit).await.is_ok() {
                return Ok(self.raw_connection.insert(raw_connection).max_payload);
            }
            self.remember_servers(&raw_connection.servers);
        }
        let mut raw_connection = raw_connection::open(&self.nats, &self.known_servers).await?;
        if let Ok(Some(direct)) =
            timeout(LEADER_TIMEOUT, Box::pin(self.connect_to_leader(&raw_connection.server_name))).await
        {
            raw_connection = direct;
        }
        raw_connection.subscribe(filter, limit).await?;
        Ok(self.raw_connection.insert(raw_connection).max_payload)
    }

    /// Connects to the server that leads the stream, unless it is the `current` one. Any other server must forward each
    /// event to it.
    async fn connect_to_leader(&mut self, current: &str) -> Option<RawConnection> {
        if addresses(&self.nats, &self.known_servers).ok()?.len() < 2 {
            return None;
        }
        let info = self.api(LEADER_TIMEOUT)?.stream_info(&self.stream.stream).await.ok()?;
        let leader = info.cluster?.leader.filter(|leader| leader != current)?;
        raw_connection::open_named(&self.nats, &self.known_servers, &leader).await
    }

    /// Remembers the servers that the cluster has announced, without the configured ones.
    fn remember_servers(&mut self, servers: &[String]) {
        if servers.is_empty() {
            return;
        }
        let is_configured = |url: &String| {
            self.nats.servers.iter().any(|server| without_credentials(server) == without_credentials(url))
        };
        self.known_servers = servers.iter().filter(|url| !is_configured(url)).cloned().collect();
    }

    /// Returns an API client with the request timeout `limit`; `None` while disconnected.
    pub(crate) fn api(&self, limit: Duration) -> Option<JetStreamApi> {
        self.connection.as_ref().map(|connection| JetStreamApi::new(connection, &self.nats, limit))
    }

    /// Closes both connections, and remembers the servers that the cluster has advertised.
    pub(crate) fn disconnect(&mut self) {
        // Keep the latest list: the cluster may have replaced all servers that were known at the start.
        if let Some(raw_connection) = self.raw_connection.take() {
            self.remember_servers(&raw_connection.servers);
        }
        self.connection = None;
        self.shared_api.send_replace(None);
        self.watch.send_if_modified(|watch| std::mem::replace(&mut watch.connected, false));
    }

    /// Reads the stream's state for a replay. The tail is left empty, because a replay's copies are not ordered by
    /// position.
    async fn read_state_for_replay(&self, api: &JetStreamApi) -> Result<(StreamInfo, Tail), Fault> {
        let name = &self.stream.stream;
        let info = api.state(name).await?;
        Ok((info, Tail::default()))
    }

    /// Reads the state and the tail, and compares them with the last known state.
    async fn read_state(&self, api: &JetStreamApi, seen: Option<&StreamMark>) -> Result<(StreamInfo, Tail), Fault> {
        let (name, space) = (&self.stream.stream, &self.stream.subject_space);
        // The sequences of a stream with another name may mean something else.
        let known = seen.filter(|seen| seen.stream == *name).and_then(|seen| seen.event);
        let (mut info, mut tail) = tail::info_and_tail_since(api, name, space, known).await?;
        if let Some(seen) = seen {
            for pause in StreamMark::PAUSES {
                // If the stream seems to have gone back, read it again after a pause: a new leader may briefly report
                // an older state. This applies only to a replicated stream, because no other can change its leader.
                if info.config.num_replicas < 2 || !seen.is_ahead_of(&info.created, info.state.last_seq) {
                    break;
                }
                tokio::time::sleep(pause).await;
                (info, tail) = tail::info_and_tail_since(api, name, space, known).await?;
            }
            self.compare_with_mark(api, seen, (&info, &tail)).await?;
        }
        Ok((info, tail))
    }

    /// Compares the stream with its last known state: its sequences, and the last event that it acknowledged.
    async fn compare_with_mark(
        &self,
        api: &JetStreamApi,
        seen: &StreamMark,
        (info, tail): (&StreamInfo, &Tail),
    ) -> Result<(), Fault> {
        let (stream, created) = (self.stream.stream.clone(), info.created.clone());
        let now = StreamMark { stream, created, last_sequence: info.state.last_seq, event: tail.event() };
        let found = match seen.event_to_verify(&now) {
            Some(event) => tail::read_event(api, &now.stream, event.sequence).await?,
            None => None,
        };
        seen.check(&StreamSample { now, found, has_removed: front_removed(info) })
    }

    /// Chooses the publisher mode. Fails if the configured mode needs batches that the stream does not accept.
    fn choose_mode(&mut self, info: &StreamInfo, expects_other_publishers: bool) -> Result<PublisherMode, Fault> {
        let version = self.watch.borrow().server_version.clone().unwrap_or_default();
        let unsupported = fast::unsupported(&version, info, &self.stream.stream);
        let republishes = info.config.republish.is_some();
        let traits = StreamTraits { expects_other_publishers, batches: unsupported.is_none(), republishes };
        let rejection = match self.publisher.mode {
            ModeChoice::Fast => unsupported.map(|why| (error::STREAM_NO_BATCHES, "fast", why)),
            ModeChoice::Atomic => {
                let unsupported = atomic::unsupported(&version, info, &self.stream.stream);
                unsupported.map(|why| (error::STREAM_NOT_ATOMIC, "atomic", why))
            }
            _ => None,
        };
        match rejection {
            Some((code, mode, (why, hint))) => {
                let what = format!("could not publish in batches (publisher.mode = {mode:?}): {why}");
                Err(Fault::acting(code, Action::Retry, what).hint(hint))
            }
            None => Ok(self.modes.next(traits, Instant::now())),
        }
    }
}

/// Returns whether a relay with this mode keeps the order while others publish to its stream.
pub async fn works_with_other_publishers(
    client: &Client,
    nats: &NatsOptions,
    options: &StreamOptions,
    mode: ModeChoice,
) -> Result<bool, Fault> {
    let StreamOptions { stream, subject_space, .. } = options;
    let keeps_order = match mode {
        ModeChoice::Fast | ModeChoice::Lanes | ModeChoice::Serial => true,
        // Each message or batch in flight names the sequence of the one before it, and another publisher may take the
        // sequence of the first one.
        ModeChoice::Chain | ModeChoice::Atomic => false,
        ModeChoice::Auto => {
            let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
            let info = api.state(stream).await?;
            fast::unsupported(&client.server_info().version, &info, stream).is_none()
                || sharing::of(&info, subject_space).has_foreign_subjects
                || info.config.republish.is_some()
        }
    };
    Ok(keeps_order)
}

/// Updates the snapshot for a new generation.
fn update_snapshot(watch: &mut SinkWatch, info: &StreamInfo, mode: PublisherMode) {
    watch.connected = true;
    watch.mode = Some(mode);
    watch.last_sequence = info.state.last_seq;
    watch.update_from(info);
}
