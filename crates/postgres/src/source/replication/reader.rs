//! The task that owns the socket of the replication connection: it reads `CopyData` frames and sends standby status
//! updates.
//!
//! The task applies backpressure: it stops reading while the queue to the consumer (the pipeline) is full. It keeps
//! sending status updates even then, so that the server does not end the session.
//!
//! A keepalive lets the consumer advance its position without receiving rows, which is only safe if the server has
//! skipped none. So a keepalive is forwarded only up to the *verified LSN*. Another task, the watcher, advances that
//! LSN as it confirms that the publication was correct.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use postgres_protocol::message::backend::{
    COMMAND_COMPLETE_TAG, COPY_DATA_TAG, COPY_DONE_TAG, ERROR_RESPONSE_TAG, NOTICE_RESPONSE_TAG,
    NOTIFICATION_RESPONSE_TAG, PARAMETER_STATUS_TAG, READY_FOR_QUERY_TAG,
};
use postgres_protocol::message::frontend::{CopyData, copy_done, terminate};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Remedy::{CatchUp, Init};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, hint};
use waljet_pgoutput::{PrimaryKeepalive, ReplicationMessage, StandbyStatusUpdate};

use crate::connect::frames::{Frame, Frames, send, unwritten};
use crate::connect::server_error::ServerError;
use crate::error;
use crate::error::{CONNECTION_LOST, PUBLICATION_MISSING, SILENT, UNAVAILABLE};
use crate::source::replication::batch::{Budget, FRAME_OVERHEAD, FrameBatch, Received};
use crate::source::replication::consistent_point::ConsistentPoint;
use crate::source::replication::large_rows::StreamFrames;
use crate::source::replication::pacing::{Read, ReadPacing};
use crate::source::replication::publication_watch::VerificationStatus;
use crate::source::replication::receive_buffer::ReceiveBuffer;
use crate::source::replication::status_guard::StatusGuard;

/// The shortest time between two status updates that report a new position.
const MIN_PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time between two replies to keepalives. A server that is shutting down repeats its request at once.
const MIN_REPLY_INTERVAL: Duration = Duration::from_millis(20);
/// This many reply requests in a second mean that the server is shutting down.
const SHUTDOWN_REQUESTS: u32 = 10;
/// How long a server that shuts down may still send data.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(500);
/// The shortest time before an unchanged keepalive is forwarded again.
const KEEPALIVE_REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long writing a status may take.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long each of the two steps of closing may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The options of the task.
#[derive(Clone, Debug)]
pub(crate) struct ReaderOptions {
    /// Where the stream starts.
    pub(crate) start: Lsn,
    /// The longest time between two statuses.
    pub(crate) feedback_interval: Duration,
    /// If nothing arrives for this long, the next status update requests a reply.
    pub(crate) ping_after: Duration,
    /// If nothing arrives for this time, the connection ends.
    pub(crate) dead_after: Duration,
    /// Decides whether a status may contain positions.
    pub(crate) guard: Option<StatusGuard>,
}

/// The request to report a last position and to close the connection.
#[derive(Debug)]
pub(crate) struct CloseRequest {
    /// The position.
    pub(crate) flushed: Lsn,
    /// Gets the result when the connection is closed.
    pub(crate) done: oneshot::Sender<Result<(), Fault>>,
}

/// Reads the replication stream from the socket, and sends status updates.
pub(crate) struct SocketReader<S> {
    stream: S,
    frames: StreamFrames,
    options: ReaderOptions,
    budget: Arc<Budget>,
    batches: mpsc::Sender<Result<FrameBatch, Fault>>,
    /// The position up to which the pipeline has stored everything.
    flushed: watch::Receiver<Lsn>,
    verification: watch::Receiver<VerificationStatus>,
    closing: oneshot::Receiver<CloseRequest>,
    /// Frames that were read, and are not in the queue yet.
    pending: FrameBatch,
    /// The fault that ended the stream. It is reported after the pending frames.
    ended: Option<Fault>,
    positions: Positions,
    consistent_point: ConsistentPoint,
    clock: ReaderTimers,
    pacing: ReadPacing,
    /// The guard's query, while a status waits for it. Frames are read meanwhile.
    guarding: JoinSet<Result<bool, Fault>>,
}

/// The positions that were received, forwarded and reported.
#[derive(Debug, Default)]
struct Positions {
    /// The highest position of any message.
    received: Lsn,
    /// The position of the last keepalive.
    keepalive: Lsn,
    /// The last position of a keepalive that was forwarded to the consumer.
    forwarded: Lsn,
    /// The last position that was reported as flushed.
    reported: Lsn,
    /// The last position that a status had to leave out. It is no reason for another status.
    withheld: Lsn,
    /// Whether the server has requested a status that was not sent yet.
    reply_wanted: bool,
}

/// The timestamps from which status updates, pings and timeouts are scheduled.
#[derive(Debug)]
struct ReaderTimers {
    last_received: Instant,
    last_status: Instant,
    last_ping: Option<Instant>,
    /// When a keepalive was last forwarded.
    forwarded: Instant,
    /// The start of the second in which `requests`, the server's requests for a reply, are counted.
    requests_since: Instant,
    requests: u32,
    /// When to disconnect from a server that is shutting down.
    disconnect_at: Option<Instant>,
}

/// The channels to and from the consumer.
pub(crate) struct ReaderChannels {
    pub(crate) batches: mpsc::Sender<Result<FrameBatch, Fault>>,
    pub(crate) budget: Arc<Budget>,
    pub(crate) flushed: watch::Receiver<Lsn>,
    pub(crate) verification: watch::Receiver<VerificationStatus>,
    pub(crate) closing: oneshot::Receiver<CloseRequest>,
}

impl<S: AsyncRead + AsyncWrite + ReceiveBuffer + Unpin> SocketReader<S> {
    pub(crate) fn new(stream: S, frames: Frames, options: ReaderOptions, channels: ReaderChannels) -> Self {
        let now = Instant::now();
        let pacing = ReadPacing::new(now, &stream);
        Self {
            stream,
            frames: StreamFrames::new(frames),
            budget: channels.budget,
            batches: channels.batches,
            flushed: channels.flushed,
            verification: channels.verification,
            closing: channels.closing,
            pending: FrameBatch::default(),
            ended: None,
            positions: Positions { received: options.start, ..Positions::default() },
            consistent_point: ConsistentPoint::new(options.start),
            clock: ReaderTimers {
                last_received: now,
                // The first status is sent at once.
                last_status: now.checked_sub(options.feedback_interval).unwrap_or(now),
                last_ping: None,
                forwarded: now,
                requests_since: now,
                requests: 0,
                disconnect_at: None,
            },
            pacing,
            guarding: JoinSet::new(),
            options,
        }
    }

    /// Runs until the connection ends or the consumer is gone.
    pub(crate) async fn run(mut self) {
        match self.stream_frames().await {
            Ok(Some(closing)) => {
                let result = self.close(closing.flushed).await;
                // The receiver may be gone, which is not an error.
                let _ = closing.done.send(result);
            }
            Ok(None) => {}
            Err(fault) => {
                let _ = self.batches.send(Err(fault)).await;
            }
        }
    }

    /// Returns on a request to close (`Some`), if the consumer is gone (`None`), or with a fault.
    async fn stream_frames(&mut self) -> Result<Option<CloseRequest>, Fault> {
        // The first messages may have arrived together with the response to START_REPLICATION.
        self.process_frames();
        let batches = self.batches.clone();
        loop {
            if self.pending.frames.is_empty()
                && let Some(fault) = self.ended.take()
            {
                return Err(fault);
            }
            if self.ended.is_none() {
                self.send_due_status().await?;
            }
            let full = !self.budget.has_capacity();
            let may_read = self.pending.frames.is_empty() && !full && self.ended.is_none();
            self.pacing.update(Instant::now(), may_read, &self.stream);
            let (wake, pauses) = (self.next_wake_time(may_read), self.pacing.pauses());
            tokio::select! {
                biased;
                // 1. Closing is first: the caller does not take frames any more.
                closing = &mut self.closing => return Ok(closing.ok()),
                // 2. Reporting a position must not wait for a busy stream.
                Some(allowed) = self.guarding.join_next() => self.send_periodic_status(allowed.unwrap_or(Ok(false))?).await?,
                changed = self.flushed.changed() => if changed.is_err() { return Ok(None) },
                // 3. A newly verified LSN may allow forwarding an earlier keepalive.
                changed = self.verification.changed() => match changed {
                    Ok(()) => self.forward_keepalive(),
                    Err(_) => return Ok(None),
                },
                // 4. Received frames are forwarded before more are read.
                permit = batches.reserve(), if !self.pending.frames.is_empty() => match permit {
                    Ok(permit) => {
                        let batch = std::mem::take(&mut self.pending);
                        self.budget.reserve(batch.bytes);
                        permit.send(Ok(batch));
                    }
                    Err(_) => return Ok(None),
                },
                // 5. The socket, while the queue is not full.
                read = self.frames.fill(&mut self.stream), if may_read && !pauses => self.process_read(read),
                // 6. The queue has capacity again. Time spent not reading does not count as server silence.
                () = self.budget.freed(), if full => self.clock.last_received = Instant::now(),
                // 7. The timer. The start of the loop does the work.
                () = sleep_until(wake) => {}
            }
            if !may_read {
                // The reader was not listening, so this time does not count as silence of the server.
                self.clock.last_received = Instant::now();
            }
        }
    }

    fn process_read(&mut self, read: std::io::Result<usize>) {
        match read {
            Ok(0) => self.end_with_fault(error::lost("read from the server", std::io::ErrorKind::UnexpectedEof.into())),
            Err(fault) => self.end_with_fault(error::lost("read from the server", fault)),
            Ok(bytes) => {
                self.clock.last_received = Instant::now();
                self.clock.last_ping = None;
                // `pending` was empty before this read, so afterwards it has exactly the frames of this read.
                self.process_frames();
                let (messages, committed) = (self.pending.frames.len(), self.pending.last_commit_time());
                let read = Read { bytes, messages, committed };
                self.pacing.read(read, self.clock.last_received, &self.stream);
            }
        }
    }

    /// Processes all complete messages, up to one that ends the stream.
    fn process_frames(&mut self) {
        while self.ended.is_none() {
            match self.frames.next() {
                Ok(Some(message)) => {
                    if let Err(fault) = self.process_message(message) {
                        self.end_with_fault(fault);
                    }
                }
                Ok(None) => return,
                Err(fault) => self.end_with_fault(fault),
            }
        }
    }

    fn process_message(&mut self, message: Frame) -> Result<(), Fault> {
        match message.tag {
            COPY_DATA_TAG => match ReplicationMessage::decode(message.payload).map_err(error::protocol)? {
                ReplicationMessage::XLogData(data) => {
                    self.positions.received = self.positions.received.max(data.wal_end);
                    self.pacing.message(data.server_time);
                    self.pending.bytes += data.data.len() + FRAME_OVERHEAD;
                    self.pending.frames.push(Received::Message { wal_end: data.wal_end, data: data.data });
                    Ok(())
                }
                ReplicationMessage::PrimaryKeepalive(keepalive) => {
                    self.consistent_point.check_keepalive(keepalive.wal_end)?;
                    self.pacing.message(keepalive.server_time);
                    self.process_keepalive(&keepalive);
                    Ok(())
                }
            },
            NOTICE_RESPONSE_TAG => {
                let notice = ServerError::parse(&message.payload);
                // PostgreSQL 18 reports a missing publication only with a notice of SQLSTATE 55000. Notices about
                // standbys that delay events have the same code, but are left to the publication watcher.
                if notice.sqlstate == "55000" && !notice.is_about_standbys() {
                    return Err(self.stream_fault(notice));
                }
                tracing::debug!(severity = notice.severity, notice = %notice, "notice in the stream");
                self.consistent_point.note(&notice)
            }
            ERROR_RESPONSE_TAG => Err(self.stream_fault(ServerError::parse(&message.payload))),
            COPY_DONE_TAG | COMMAND_COMPLETE_TAG | READY_FOR_QUERY_TAG => {
                Err(Fault::new(UNAVAILABLE, "the server ended the replication stream"))
            }
            PARAMETER_STATUS_TAG | NOTIFICATION_RESPONSE_TAG => Ok(()),
            tag => Err(error::protocol(format_args!("it sent a message of type {:?} in the stream", char::from(tag)))),
        }
    }

    /// Returns the fault for an error in the stream. The server uses the publication as it was at that position in the
    /// WAL, so creating it now does not help. A person must decide whether the rows from there are published from the
    /// table or skipped.
    fn stream_fault(&self, error: ServerError) -> Fault {
        let fault = error.into_fault(&format!("receive changes after {}", self.positions.received));
        if fault.code != PUBLICATION_MISSING {
            return fault;
        }
        Fault { action: Action::Gap, ..fault }.hint(hint!(
            "if the publication does not exist, create it: {}; then publish the rows that were written without it \
             from the table: {}; or skip these rows: {} (SELECT pg_current_wal_lsn() returns an LSN)",
            Init,
            CatchUp,
            command("slot advance --to LSN --yes")
        ))
    }

    fn process_keepalive(&mut self, keepalive: &PrimaryKeepalive) {
        let moved = keepalive.wal_end > self.positions.keepalive;
        self.positions.received = self.positions.received.max(keepalive.wal_end);
        self.positions.keepalive = self.positions.keepalive.max(keepalive.wal_end);
        if keepalive.reply_requested {
            self.positions.reply_wanted = true;
            self.count_reply_request(moved);
        }
        self.forward_keepalive();
    }

    /// Counts reply requests at an unchanged position, and schedules a disconnect if there are many. A server that
    /// shuts down repeats them until everything is confirmed, which may never happen. `moved` restarts the count.
    fn count_reply_request(&mut self, moved: bool) {
        let now = Instant::now();
        if moved || now.duration_since(self.clock.requests_since) > Duration::from_secs(1) {
            self.clock.requests_since = now;
            self.clock.requests = 0;
        }
        self.clock.requests += 1;
        if self.clock.requests >= SHUTDOWN_REQUESTS && self.positions.reported < self.positions.keepalive {
            self.schedule_disconnect(now);
        }
    }

    fn schedule_disconnect(&mut self, now: Instant) {
        self.clock.disconnect_at.get_or_insert(now + SHUTDOWN_GRACE);
    }

    /// Queues the last keepalive behind all earlier frames, with its position capped at the verified LSN.
    fn forward_keepalive(&mut self) {
        let verification = *self.verification.borrow_and_update();
        let now = Instant::now();
        if verification.stopping {
            self.schedule_disconnect(now);
        } else if self.clock.requests < SHUTDOWN_REQUESTS {
            // Neither the watcher nor the reply requests indicate a shutdown any more, so cancel the disconnect.
            self.clock.disconnect_at = None;
        }
        let wal_end = self.positions.keepalive.min(verification.verified_lsn);
        let is_repeat_due = wal_end == self.positions.forwarded
            && now.duration_since(self.clock.forwarded) >= KEEPALIVE_REPEAT_INTERVAL;
        if wal_end == Lsn::ZERO || !(wal_end > self.positions.forwarded || is_repeat_due) {
            return;
        }
        self.positions.forwarded = wal_end;
        self.clock.forwarded = now;
        if let Some(Received::Keepalive { wal_end: last }) = self.pending.frames.last_mut() {
            *last = wal_end;
            return;
        }
        self.pending.bytes += FRAME_OVERHEAD;
        self.pending.frames.push(Received::Keepalive { wal_end });
    }

    /// Records the first fault, which ends the stream once the pending frames are forwarded.
    fn end_with_fault(&mut self, fault: Fault) {
        self.ended.get_or_insert(fault);
    }

    /// Returns the position to report as flushed. It is never after the received position.
    fn flushed_position(&mut self) -> Lsn {
        (*self.flushed.borrow_and_update()).min(self.positions.received)
    }

    /// Sends a status if one is due. Ends the connection if the server is silent or shuts down.
    async fn send_due_status(&mut self) -> Result<(), Fault> {
        let now = Instant::now();
        if self.clock.disconnect_at.is_some_and(|disconnect_at| now >= disconnect_at) {
            // Tell the server, so that it does not wait for a timeout.
            let _ = timeout(MIN_PROGRESS_INTERVAL, self.end_stream()).await;
            return Err(Fault::new(UNAVAILABLE, "the server is shutting down"));
        }
        let silent = now.duration_since(self.clock.last_received);
        // A server that is busy decoding a large transaction is silent, but not dead.
        if silent >= self.options.dead_after && self.verification.borrow().is_decoding {
            self.clock.last_received = now;
        } else if silent >= self.options.dead_after {
            let message = format!("the server sent nothing for {} s", silent.as_secs_f32());
            return Err(Fault::new(SILENT, message));
        }
        let since_last_status = now.duration_since(self.clock.last_status);
        let has_progress = self.has_progress();
        let due = since_last_status >= self.options.feedback_interval
            || (has_progress && since_last_status >= MIN_PROGRESS_INTERVAL)
            || (self.positions.reply_wanted && (has_progress || since_last_status >= MIN_REPLY_INTERVAL));
        if !due || !self.guarding.is_empty() {
            return Ok(());
        }
        match self.needed_guard() {
            Some(guard) => drop(self.guarding.spawn(guard.allows_positions())),
            None => self.send_periodic_status(true).await?,
        }
        Ok(())
    }

    fn needed_guard(&mut self) -> Option<StatusGuard> {
        let flushed = self.flushed_position();
        self.options.guard.as_ref().filter(|guard| guard.is_needed(flushed)).cloned()
    }

    fn has_progress(&mut self) -> bool {
        self.flushed_position() > self.positions.reported.max(self.positions.withheld)
    }

    /// Sends a status, which requests a reply if the server has been silent.
    async fn send_periodic_status(&mut self, has_positions: bool) -> Result<(), Fault> {
        if self.ended.is_some() {
            return Ok(());
        }
        let (now, ping_after) = (Instant::now(), self.options.ping_after);
        let ping = now.duration_since(self.clock.last_received) >= ping_after
            && self.clock.last_ping.is_none_or(|last_ping| now.duration_since(last_ping) >= ping_after);
        if ping {
            self.clock.last_ping = Some(now);
        }
        self.send_status(ping, has_positions).await
    }

    async fn send_status(&mut self, reply_requested: bool, has_positions: bool) -> Result<(), Fault> {
        let limit = self.options.guard.as_ref().map_or(Lsn(u64::MAX), StatusGuard::limit).max(self.positions.reported);
        let (mut written, mut flushed) = (self.positions.received.min(limit), self.flushed_position().min(limit));
        if !has_positions {
            self.positions.withheld = self.flushed_position();
            (written, flushed) = (Lsn::ZERO, Lsn::ZERO);
        }
        debug_assert!(flushed <= self.positions.received);
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        let status = StandbyStatusUpdate {
            written,
            flushed,
            applied: flushed,
            client_time: Timestamp::from_unix_micros(i64::try_from(now.as_micros()).unwrap_or(i64::MAX)),
            reply_requested,
        };
        let mut payload = BytesMut::new();
        status.encode(&mut payload);
        let message = |to: &mut _| CopyData::new(payload).map(|data| data.write(to));
        timeout(WRITE_TIMEOUT, send(&mut self.stream, message))
            .await
            .map_err(|_| error::timed_out("write a status", WRITE_TIMEOUT))?
            .map_err(unwritten)?;
        self.positions.reported = self.positions.reported.max(flushed);
        self.positions.reply_wanted = false;
        self.clock.last_status = Instant::now();
        Ok(())
    }

    /// Returns the earliest time at which a status, a timeout or the end of a pause is due.
    fn next_wake_time(&mut self, may_read: bool) -> Instant {
        let interval = if self.positions.reply_wanted {
            MIN_REPLY_INTERVAL
        } else if self.has_progress() {
            MIN_PROGRESS_INTERVAL
        } else {
            self.options.feedback_interval
        };
        let clock = &self.clock;
        // A status that waits for the guard is not due again.
        let since = if self.guarding.is_empty() { clock.last_status } else { Instant::now() };
        let mut wake = since + interval.min(self.options.feedback_interval);
        if may_read {
            wake = wake.min(clock.last_received + self.options.dead_after);
        }
        [clock.disconnect_at, self.pacing.next_update()].into_iter().flatten().fold(wake, Instant::min)
    }

    /// Reports the last position, waits until the server has processed it, and ends the stream.
    async fn close(&mut self, flushed: Lsn) -> Result<(), Fault> {
        if let Some(fault) = self.ended.take() {
            return Err(fault);
        }
        self.pacing.stop(&self.stream);
        let last = flushed.max(*self.flushed.borrow());
        // Replace the receiver with a constant, so that the final status reports this position.
        self.flushed = watch::channel(last).1;
        // Without positions in this status, the caller moves the slot with SQL.
        let has_positions = match self.needed_guard() {
            Some(guard) => guard.allows_positions().await?,
            None => true,
        };
        self.send_status(true, has_positions).await?;
        let reply = timeout(CLOSE_TIMEOUT, self.skip_until(b'k')).await;
        let _ = timeout(CLOSE_TIMEOUT, self.end_stream()).await;
        match reply {
            Ok(result) => result,
            Err(_) => Err(error::timed_out("get a reply to the final status update", CLOSE_TIMEOUT)),
        }
    }

    async fn end_stream(&mut self) -> Result<(), Fault> {
        self.pacing.stop(&self.stream);
        let done = |to: &mut _| {
            copy_done(to);
            Ok(())
        };
        send(&mut self.stream, done).await.map_err(unwritten)?;
        // Read the remaining input first. Otherwise closing resets the connection, and the status may be lost.
        self.skip_until(READY_FOR_QUERY_TAG).await?;
        let end = |to: &mut _| {
            terminate(to);
            Ok(())
        };
        send(&mut self.stream, end).await.map_err(|error| error::lost("end the session", error))
    }

    /// Reads and ignores messages up to one of type `until`. The special value `b'k'` stands for a keepalive.
    async fn skip_until(&mut self, until: u8) -> Result<(), Fault> {
        loop {
            while let Some(message) = self.frames.next()? {
                let keepalive = message.tag == COPY_DATA_TAG && message.payload.first() == Some(&b'k');
                if message.tag == until || (until == b'k' && keepalive) {
                    return Ok(());
                }
                if message.tag == ERROR_RESPONSE_TAG {
                    return Err(ServerError::parse(&message.payload).into_fault("close the stream"));
                }
            }
            match self.frames.fill(&mut self.stream).await {
                Ok(0) => return Err(Fault::new(CONNECTION_LOST, "the server closed the connection")),
                Ok(_) => {}
                Err(error) => return Err(error::lost("close the stream", error)),
            }
        }
    }
}

#[cfg(test)]
#[path = "reader_tests.rs"]
mod tests;
