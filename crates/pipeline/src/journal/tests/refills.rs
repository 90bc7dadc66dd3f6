//! Tests of what a refill stores, counts and rejects.

use std::collections::{HashMap, HashSet, VecDeque};

use tokio::sync::mpsc;
use waljet_event::{Subject, headers};

use super::requests::Watched;
use super::*;
use crate::dead_letter::LetterSearch;
use crate::restore::publisher::{Interruption, RefillPublisher, RefillStep};
use crate::restore::refill::{RefillOptions, Refilled};
use crate::{Ack, IdDigest, Opened, Rejection, StreamMark};

/// An outbox that lacks the rows of these events. Event 9 has another subject by now, and the id `large` means 300 KiB.
pub(super) struct Without(&'static [u64]);

impl Originals for Without {
    async fn look_up(&mut self, _: &[JournalEntry]) -> Result<(), Fault> {
        Ok(())
    }

    async fn message(&mut self, _: usize, entry: &JournalEntry) -> Result<Option<OutboundMessage>, Fault> {
        let mut message = event(entry.sequence);
        if entry.sequence == 9 {
            message.subject = Subject::new("outbox.other").unwrap();
        }
        if entry.id == "large" {
            message.received = 300 * 1024;
        }
        Ok((!self.0.contains(&entry.sequence)).then_some(message))
    }
}

impl TestServers {
    /// The journal has six events, of which the stream has kept the first two.
    pub(super) async fn after_loss() -> Self {
        let servers = Self::with(6).await;
        servers.broker.go_back(4, 0);
        servers
    }

    pub(super) fn refill_to<K>(&self, sink: K, gone: &'static [u64]) -> Refill<'_, K, Without> {
        Refill { journal: &self.journal, stream: &self.broker, sink, originals: Without(gone), cache: None }
    }

    /// Refills up to the checkpoint's sequence `confirmed`. The rows of the events in `gone` are deleted.
    async fn refill(
        &self,
        confirmed: u64,
        policy: RefillPolicy,
        gone: &'static [u64],
    ) -> Result<Result<Refilled, RefillBlockReason>, Fault> {
        let options = RefillOptions { confirmed, policy, stands_by: false, now: Timestamp(0) };
        self.refill_to(self.broker.sink(), gone).run(options, &mut |_| {}).await
    }

    /// Refills, and returns how many events were stored and how many are missing.
    async fn counts(
        &self,
        confirmed: u64,
        policy: RefillPolicy,
        gone: &'static [u64],
    ) -> Result<(u64, u64), RefillBlockReason> {
        self.refill(confirmed, policy, gone).await.unwrap().map(|refilled| (refilled.events, refilled.missing))
    }

    /// Returns the id at each sequence, or a dash.
    pub(super) fn stream(&self) -> String {
        self.broker.by_sequence().iter().map(|id| id.as_deref().unwrap_or("-")).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn missing_rows_need_consent_and_deleted_messages_do_not() {
    let servers = TestServers::after_loss().await;
    servers.change(JournalChange::Deleted(vec![3..=3])).await;
    assert_eq!(
        (servers.counts(6, RefillPolicy::None, &[4, 6]).await, servers.stream()),
        (Err(RefillBlockReason::MissingRows(2)), "12".into())
    );
    assert_eq!(
        (servers.counts(6, RefillPolicy::Given, &[4, 6]).await, servers.stream()),
        (Ok((1, 2)), "12--5-".into())
    );
    let head = servers.head().await;
    assert_eq!((head.deleted, head.refilled_to), (vec![3..=4, 6..=6], 6));
    assert!(!servers.refill(6, RefillPolicy::None, &[]).await.unwrap().unwrap().has_changed);
    servers.broker.lose_settings();
    assert!(servers.refill(6, RefillPolicy::None, &[]).await.unwrap().unwrap().has_changed);
    assert_eq!(servers.head().await.created, servers.broker.mark().created);
    assert_eq!(servers.counts(7, RefillPolicy::Given, &[]).await, Err(RefillBlockReason::NotCovered(7)));
}

/// An empty sequence may have had another message, which somebody has deleted.
#[tokio::test(start_paused = true)]
async fn a_stream_with_another_creation_time_is_recognized_only_if_it_has_its_last_event() {
    for (gone, expected) in [(&[5], Ok((0, 0))), (&[6], Err(RefillBlockReason::SequencesAreUsed))] {
        let servers = TestServers::after_loss().await;
        assert_eq!(servers.counts(6, RefillPolicy::Given, gone).await, Ok((3, 1)));
        servers.broker.change_creation_time();
        assert_eq!(servers.counts(6, RefillPolicy::None, &[]).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn after_the_checkpoint_a_refill_ends_at_a_missing_row_and_keeps_the_rest_as_a_plan() {
    // The checkpoint is at 4, the pages end at 6, and the plan at 8. Each case has the missing row, and then the
    // expected stream, end of the pages and plan.
    for (gone, stream, end, plan) in
        [(&[5], "1234", 0, Some(1..=4)), (&[7], "123456", 6, None), (&[8], "1234567", 6, Some(7..=7))]
    {
        let servers = TestServers::after_loss().await;
        servers.change(JournalChange::Plan(Some(page(7..=8)))).await;
        assert_eq!(servers.counts(4, RefillPolicy::None, gone).await, Ok((stream.len() as u64 - 2, 0)));
        let head = servers.head().await;
        assert_eq!((servers.stream(), head.end, head.plan.map(|plan| plan.range)), (stream.into(), end, plan));
    }
}

#[tokio::test(start_paused = true)]
async fn a_refill_counts_the_events_whose_subject_has_changed() {
    let servers = TestServers::after_loss().await;
    servers.change(JournalChange::Plan(Some(page(7..=9)))).await;
    let Refilled { events, different, has_changed, .. } =
        servers.refill(6, RefillPolicy::None, &[]).await.unwrap().unwrap();
    assert_eq!((events, different, has_changed), (7, 1, true));
}

#[tokio::test(start_paused = true)]
async fn sequences_below_the_floor_are_missing_only_in_the_stream_that_has_lost_them() {
    // The stream ends at 2, and then loses `lost` more messages. All sequences between it and the floor are missing.
    for (floor, lost, missing) in [(4, 0, 1), (6, 0, 3), (4, 2, 3)] {
        let servers = TestServers::after_loss().await;
        servers.broker.go_back(lost, 0);
        servers.change(JournalChange::RaiseFloor(floor, None)).await;
        assert_eq!(servers.counts(6, RefillPolicy::None, &[]).await, Err(RefillBlockReason::MissingRows(missing)));
    }
    let servers = TestServers::with(6).await;
    servers.change(JournalChange::RaiseFloor(4, None)).await;
    servers.broker.recreate_for_refill();
    assert_eq!(servers.counts(6, RefillPolicy::None, &[]).await, Err(RefillBlockReason::NewStream));
    assert_eq!((servers.counts(6, RefillPolicy::Given, &[]).await, servers.stream()), (Ok((3, 0)), "---456".into()));
    servers.broker.go_back(6, 0);
    assert_eq!(servers.counts(6, RefillPolicy::None, &[]).await, Ok((3, 0)));
}

#[tokio::test(start_paused = true)]
async fn a_new_stream_stays_empty_if_the_journal_lacks_a_page_or_is_of_another_stream() {
    let servers = TestServers::with(2).await;
    servers.journal.add(&page(4..=5), &servers.head().await.created).await.unwrap();
    servers.broker.recreate(0);
    assert_eq!(
        (servers.counts(5, RefillPolicy::Given, &[]).await, servers.stream()),
        (Err(RefillBlockReason::NotCovered(3)), String::new())
    );
    servers.change(JournalChange::Begin(Box::new(Head { stream: "OTHER".into(), ..servers.head().await }))).await;
    assert_eq!(servers.counts(5, RefillPolicy::Given, &[]).await, Err(RefillBlockReason::NoJournal));
}

#[tokio::test(start_paused = true)]
async fn in_a_shared_stream_a_message_without_a_row_may_be_that_of_another_relay() {
    for (confirmed, policy, expected) in [
        (6, RefillPolicy::Given, Err(RefillBlockReason::MayBeOfAnotherRelay(4))),
        (6, RefillPolicy::OwnBroker, Ok((3, 1))),
        (3, RefillPolicy::Given, Ok((1, 0))),
    ] {
        let servers = TestServers::with(0).await;
        let sharing = crate::Sharing { has_other_relay: true, ..crate::Sharing::default() };
        servers.change(JournalChange::Begin(Box::new(Head { sharing, ..servers.head().await }))).await;
        servers.publish(1..=6).await;
        servers.recorder.write_up_to(6).await.unwrap();
        servers.broker.go_back(4, 0);
        assert_eq!(servers.counts(confirmed, policy, &[4]).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_no_longer_fits_is_left_out_only_if_no_operator_can_raise_the_limit() {
    let servers = TestServers::after_loss().await;
    servers.broker.too_large(["3".into()]);
    assert_eq!(servers.refill(6, RefillPolicy::Given, &[]).await.unwrap_err().code, error::REFILL);
    assert_eq!(
        (servers.counts(6, RefillPolicy::OwnBroker, &[]).await, servers.stream()),
        (Ok((3, 1)), "12-456".into())
    );
}

#[tokio::test(start_paused = true)]
async fn a_message_is_left_out_after_the_broker_has_refused_it_twice() {
    let servers = TestServers::after_loss().await;
    servers.publish(3..=5).await;
    servers.broker.refuse(["6".into()]);
    let before = servers.broker.messages_sent();
    assert_eq!(servers.counts(6, RefillPolicy::Given, &[]).await, Ok((0, 1)));
    assert_eq!(servers.broker.messages_sent() - before, 2);
}

#[tokio::test(start_paused = true)]
async fn filling_a_spare_stream_changes_nothing_in_the_database() {
    let servers = TestServers::with(6).await;
    servers.change(JournalChange::RaiseFloor(3, None)).await;
    servers.broker.recreate_for_refill();
    let (before, mut total) = (servers.head().await, 0);
    let mut refill = servers.refill_to(servers.broker.sink(), &[4, 6]);
    refill.fill_spare((5, Timestamp(0)), &mut |progress| total = progress.total).await.unwrap().unwrap();
    assert_eq!((servers.stream(), servers.head().await, total), ("--3-5".into(), before, 3));
}

/// A mock sink that returns scripted responses, and records each call.
struct Scripted {
    opened: Opened,
    acks: VecDeque<Ack>,
    calls: String,
    sent: Vec<Arc<OutboundMessage>>,
    max_headers: usize,
}

impl Scripted {
    /// Creates a sink that returns these acknowledgements, each given as token, sequence and whether it is a duplicate.
    async fn new(servers: &TestServers, acks: &[(u64, u64, bool)]) -> Self {
        let opened = Opened { max_in_flight: 3, ..publisher::open(&mut servers.broker.sink()).await.unwrap() };
        let acks = acks.iter().map(|&(token, sequence, duplicate)| Ack { token, sequence, duplicate }).collect();
        Self { opened, acks, calls: String::new(), sent: Vec::new(), max_headers: 1 }
    }

    /// Publishes a message four times after sequence 2.
    async fn publish(&mut self, servers: &TestServers, message: OutboundMessage) -> Result<(), Interruption> {
        let ((sender, steps), message) = (mpsc::channel(1), Arc::new(message));
        sender.try_send((0..4).map(|_| RefillStep::Store(Arc::clone(&message))).collect()).unwrap();
        drop(sender);
        RefillPublisher::new(self, &servers.broker, 2, false).run(steps, |_| {}).await
    }
}

impl Sink for Scripted {
    async fn open(
        &mut self,
        from: &Position,
        _: Option<&StreamMark>,
        _: Option<crate::LowWatermark>,
    ) -> Result<Opened, Fault> {
        assert_eq!(from.commit_lsn, Lsn(u64::MAX), "a refill reads nothing back");
        Ok(self.opened.clone())
    }
    async fn send(&mut self, token: u64, message: &Arc<OutboundMessage>, _: Placement) -> Result<(), Fault> {
        if message.headers.iter().count() > self.max_headers {
            return Err(Fault::new(Code::dead_letter("too-large"), "too large"));
        }
        self.calls += &format!("{token} ");
        self.sent.push(Arc::clone(message));
        Ok(())
    }
    async fn flush(&mut self) -> Result<(), Fault> {
        self.calls += "flush ";
        Ok(())
    }
    async fn ack(&mut self) -> Result<Ack, Rejection> {
        self.calls += "ack ";
        Ok(self.acks.pop_front().unwrap())
    }
    async fn find(&mut self, _: &HashSet<IdDigest>, _: u64) -> Result<HashMap<IdDigest, u64>, Fault> {
        unreachable!()
    }
    async fn find_dead_letters(&mut self, _: &LetterSearch) -> Result<Vec<(u64, u64)>, Fault> {
        unreachable!()
    }
}

#[tokio::test(start_paused = true)]
async fn the_publisher_limits_messages_and_bytes_in_flight_and_ignores_the_progress_of_a_batch() {
    let servers = TestServers::after_loss().await;
    let large = OutboundMessage { received: 5 << 20, ..event(3) };
    for (message, calls) in [
        (event(3), "0 1 2 flush ack flush ack 3 flush flush ack "),
        (large, "0 1 flush ack flush ack 2 3 flush flush ack "),
    ] {
        let mut sink = Scripted::new(&servers, &[(0, 2, false), (1, 4, false), (3, 6, false)]).await;
        sink.publish(&servers, message).await.unwrap();
        assert_eq!(sink.calls, calls);
    }
}

#[tokio::test(start_paused = true)]
async fn the_publisher_stops_at_a_duplicate_and_at_another_sequence() {
    let servers = TestServers::after_loss().await;
    // The cases: two duplicates, a message at the wrong sequence, and a stream that ends too early.
    for (last_sequence, ack) in [(2, (0, 2, true)), (2, (0, 3, true)), (2, (0, 4, false)), (1, (0, 2, false))] {
        let mut sink = Scripted::new(&servers, &[ack]).await;
        sink.opened.last_sequence = last_sequence;
        assert!(matches!(sink.publish(&servers, event(3)).await, Err(Interruption::NotStored)), "{ack:?}");
    }
    let mut sink = Scripted { max_headers: 0, ..Scripted::new(&servers, &[]).await };
    let message = OutboundMessage { headers: [("A", "b")].into_iter().collect(), ..event(3) };
    assert!(matches!(sink.publish(&servers, message).await, Err(Interruption::TooLarge(3, _))));
}

#[tokio::test(start_paused = true)]
async fn a_message_names_its_first_time_of_storing_if_that_header_fits() {
    for (max_headers, expected) in [(1, headers::commit_time(Timestamp(0))), (0, None)] {
        let servers = TestServers::after_loss().await;
        let sink = Scripted { max_headers, ..Scripted::new(&servers, &[(2, 5, false), (3, 6, false)]).await };
        let mut refill = servers.refill_to(sink, &[]);
        refill.fill_spare((6, Timestamp(0)), &mut |_| {}).await.unwrap().unwrap();
        assert_eq!(refill.sink.sent[3].headers.get(headers::FIRST_STORED), expected.as_deref());
    }
}

#[tokio::test(start_paused = true)]
async fn a_planned_message_that_does_not_fit_is_left_to_the_relay() {
    let servers = TestServers::with(2).await;
    servers.change(JournalChange::Plan(Some(page(3..=4)))).await;
    servers.broker.too_large(["3".into()]);
    assert_eq!((servers.counts(2, RefillPolicy::None, &[]).await, servers.head().await.plan), (Ok((0, 0)), None));
}

#[tokio::test(start_paused = true)]
async fn a_refill_counts_what_it_did_before_a_message_was_refused() {
    for is_too_large in [false, true] {
        let servers = TestServers::after_loss().await;
        servers.change(JournalChange::Plan(Some(page(7..=7)))).await;
        if is_too_large {
            servers.broker.too_large(["7".into()]);
        } else {
            servers.broker.refuse(["7".into()]);
        }
        assert_eq!(
            (servers.counts(6, RefillPolicy::Given, &[4]).await, servers.stream()),
            (Ok((3, 1)), "123-56".into())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_refill_gives_up_if_the_stream_takes_nothing() {
    let servers = TestServers::after_loss().await;
    // The server accepts each request, but its stream stays as it is.
    let sink = Scripted::new(&servers, &[(0, 2, true); 2]).await;
    let stream = Watched { is_frozen: true, ..Watched::new(&servers) };
    let mut refill = Refill { stream: &stream, ..servers.refill_to(sink, &[]) };
    assert_eq!(refill.fill_spare((6, Timestamp(0)), &mut |_| {}).await.unwrap_err().code, error::REFILL);
    assert_eq!(stream.requests(), ["leave 3..=3 empty"; 2]);
}

#[tokio::test(start_paused = true)]
async fn messages_go_to_the_publisher_in_batches_of_limited_count_and_size() {
    for (id, events, expected) in [("small", 256, 1), ("small", 257, 2), ("large", 5, 3)] {
        let (servers, mut writer, mut batches) = (TestServers::with(0).await, PageWriter::new(1, PageSource::Sent), 0);
        (1..=events).for_each(|sequence| writer.push(&JournalEntry { id: id.into(), ..entry(sequence) }, None));
        servers.journal.add(&writer.finish(0), &servers.head().await.created).await.unwrap();
        let mut refill = servers.refill_to(servers.broker.sink(), &[]);
        refill.fill_spare((events, Timestamp(0)), &mut |_| batches += 1).await.unwrap().unwrap();
        assert_eq!((batches, servers.broker.mark().last_sequence), (expected, events));
    }
}

#[tokio::test(start_paused = true)]
async fn an_obstacle_is_described_with_its_sequence() {
    let block_reason = TestServers::with(2).await.counts(4, RefillPolicy::Given, &[]).await.unwrap_err();
    assert_eq!(block_reason.to_string(), "the journal of published events has no entry for message 3");
}
