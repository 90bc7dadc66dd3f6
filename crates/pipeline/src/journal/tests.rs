//! Unit tests of the journal's boundary cases, which the simulations rarely hit.

mod records;
mod refills;
mod requests;

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use waljet_event::{History, Lsn, Position, Timestamp};
use waljet_fault::{Code, Fault};

use super::comparison::{Relation, compare, valid_plan};
use super::pending_pages::PAGE;
use super::*;
use crate::log::tests::TestLog;
use crate::restore::*;
use crate::testing::{Broker, BrokerFaults, Fence, MemoryCheckpoints, MemoryJournal, message};
use crate::{Checkpoint, Confirmed, OutboundMessage, Placement, Sink, Visible, error};

fn event(number: u64) -> OutboundMessage {
    message(Position { commit_lsn: Lsn(8 * number), ..Position::default() }, &number.to_string())
}

fn entry(sequence: u64) -> JournalEntry {
    JournalEntry::of(&event(sequence), false, sequence, Timestamp(0))
}

/// The database of a cache that has no readers.
#[derive(Debug)]
struct NoReaders;

impl Backing for NoReaders {
    fn readers(&self) -> Call<'_, Vec<ReaderPosition>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn has_rows<'a>(&'a self, entries: &'a [JournalEntry]) -> Call<'a, Vec<bool>> {
        Box::pin(async { Ok(vec![true; entries.len()]) })
    }
}

/// Creates a cache so small that a refill stores two events in it.
pub(crate) fn cache() -> Cache {
    Cache::new(Capacity(16 * stored_size(&event(1))), NoReaders)
}

fn page(range: RangeInclusive<u64>) -> JournalPage {
    let mut writer = PageWriter::new(*range.start(), PageSource::Sent);
    range.for_each(|sequence| writer.push(&entry(sequence), None));
    writer.finish(0)
}

pub(crate) struct TestServers {
    broker: Broker,
    journal: MemoryJournal,
    pub(crate) recorder: Arc<Recorder>,
}

impl TestServers {
    /// Creates a stream with this many events, and a journal that was built from it.
    pub(crate) async fn with(events: u64) -> Self {
        let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::ZERO, 0);
        let journal = MemoryJournal::new(&MemoryCheckpoints::new(0.0, 0), 0.0, 0);
        let servers = Self { recorder: Arc::new(Recorder::new(journal.clone(), broker.clone())), broker, journal };
        servers.recorder.attach(Mismatch::IsGap).await.unwrap();
        servers.publish(1..=events).await;
        servers.recorder.write_up_to(events).await.unwrap();
        servers
    }

    async fn publish(&self, numbers: RangeInclusive<u64>) {
        let mut sink = self.broker.sink();
        publisher::open(&mut sink).await.unwrap();
        for (number, token) in numbers.zip(0..) {
            sink.send(token, &Arc::new(event(number)), Placement::ALONE).await.unwrap();
            sink.ack().await.unwrap();
        }
    }

    pub(crate) fn note(&self, sequences: RangeInclusive<u64>) {
        self.recorder.note(sequences.map(|sequence| (entry(sequence), None)), false);
    }

    pub(crate) async fn recorded_to(&self) -> u64 {
        self.recorder.recorded_to().await
    }

    pub(crate) async fn head(&self) -> Head {
        self.journal.head().await.unwrap().unwrap()
    }

    async fn change(&self, change: JournalChange) {
        self.journal.change(change).await.unwrap();
    }

    async fn pages(&self) -> Vec<(RangeInclusive<u64>, PageSource)> {
        self.journal
            .pages(1, usize::MAX)
            .await
            .unwrap()
            .iter()
            .map(|page| (page.range.clone(), page.source()))
            .collect()
    }

    async fn relation(&self) -> Relation {
        compare(&self.journal, &self.head().await, &self.broker, &self.broker.state().await.unwrap()).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_transaction_fills_pages_and_a_written_page_does_not_grow() {
    let servers = TestServers::with(0).await;
    let full_page = async || timeout(Duration::from_secs(1), servers.recorder.full_page()).await.ok();
    assert!(servers.recorder.end_of_notes().is_none());
    servers.note(1..=PAGE - 1);
    assert_eq!((full_page().await, servers.recorder.end_of_notes()), (None, Some(PAGE - 1)));
    let (full, ()) = tokio::join!(biased; full_page(), async { servers.note(PAGE..=PAGE + 2) });
    assert_eq!(full, Some(PAGE));
    servers.recorder.write_up_to(PAGE).await.unwrap();
    assert_eq!(full_page().await, None);
    tokio::join!(biased; servers.recorder.write_notes(), async { servers.note(PAGE + 3..=PAGE + 3) }).0.unwrap();
    servers.recorder.write_notes().await.unwrap();
    assert_eq!(
        servers.pages().await,
        [1..=PAGE, PAGE + 1..=PAGE + 2, PAGE + 3..=PAGE + 3].map(|range| (range, PageSource::Sent))
    );
    assert!(servers.recorder.end_of_notes().is_none());
}

#[tokio::test(start_paused = true)]
async fn sequences_without_notes_are_read_from_the_stream_in_few_pages() {
    let servers = TestServers::with(0).await;
    servers.publish(1..=6).await;
    servers.note(2..=2);
    servers.note(5..=6);
    servers.recorder.write_notes().await.unwrap();
    servers.broker.go_back(0, PAGE as usize + 1);
    servers.recorder.write_up_to(PAGE + 7).await.unwrap();
    assert_eq!(
        servers.pages().await,
        [(1..=4, PageSource::ReadBack), (5..=6, PageSource::Sent), (7..=PAGE + 6, PageSource::ReadBack)]
    );
    assert_eq!(servers.recorder.write_up_to(PAGE + 8).await.unwrap_err().code, error::JOURNAL);
}

#[tokio::test(start_paused = true)]
async fn the_journal_ends_before_a_lost_message_unless_the_checkpoint_has_passed_it() {
    // NATS loses sequence 4 in a restart. The journal may pass it only if the checkpoint already has.
    for (checkpointed, is_written) in [(3, false), (4, true)] {
        let servers = TestServers::with(2).await;
        servers.change(JournalChange::Holes("0".into(), Vec::new())).await;
        servers.publish(3..=6).await;
        servers.broker.lose(4..=4);
        servers.recorder.set_checkpointed(checkpointed);
        assert_eq!(servers.recorded_to().await, checkpointed);
        assert_eq!(servers.recorder.write_up_to(6).await.is_ok(), is_written);
    }
}

#[tokio::test(start_paused = true)]
async fn the_recorder_follows_another_writer_only_for_the_same_stream() {
    for (created, expected) in [(None, (JournalStatus::Indexed, 3)), (Some("later"), (JournalStatus::Unavailable, 0))] {
        let servers = TestServers::with(0).await;
        servers.journal.add(&page(1..=3), &servers.head().await.created).await.unwrap();
        if let Some(created) = created {
            servers.change(JournalChange::Continue(created.into(), 0)).await;
        }
        servers.note(1..=2);
        servers.recorder.write_notes().await.unwrap();
        assert_eq!((servers.recorder.status(), servers.recorder.written_up_to().await), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_journal_continues_after_another_creation_time_and_begins_anew_after_an_accepted_loss() {
    let servers = TestServers::with(5).await;
    servers.broker.change_creation_time();
    servers.recorder.attach(Mismatch::IsGap).await.unwrap();
    let head = servers.head().await;
    assert_eq!((head.created, head.end), (servers.broker.mark().created, 5));

    servers.broker.lose_settings();
    servers.broker.remove(1..=2);
    servers.broker.go_back(1, 0);
    assert_eq!(servers.recorder.attach(Mismatch::IsGap).await.unwrap_err().code, error::STREAM_WENT_BACK);
    servers.recorder.attach(Mismatch::IsAccepted).await.unwrap();
    let head = servers.head().await;
    assert_eq!(
        (head.floor, servers.recorder.written_up_to().await, head.history),
        (3, 2, servers.broker.mark().created)
    );

    let log = TestLog::start();
    for lines in [&["WARN continuing without a journal"][..], &[]] {
        servers.recorder.continue_without_journal(Fault::new(Code::halt("denied"), "denied")).unwrap();
        log.assert_new(lines);
    }
    assert_eq!(servers.recorder.status(), JournalStatus::Unavailable);
    servers.recorder.stop();
    assert_eq!(servers.recorder.status(), JournalStatus::Detached);
}

#[tokio::test(start_paused = true)]
async fn a_journal_without_events_keeps_its_history_only_in_a_stream_that_continues_it() {
    for continues in [true, false] {
        let servers = TestServers::with(0).await;
        let history = servers.head().await.history;
        if continues {
            servers.broker.recreate_for_refill();
        } else {
            servers.broker.recreate(0);
        }
        servers.recorder.attach(Mismatch::IsGap).await.unwrap();
        assert_eq!(servers.head().await.history == history, continues);
    }
}

#[tokio::test(start_paused = true)]
async fn a_start_leaves_a_long_backlog_of_pages_to_the_upkeep() {
    let servers = TestServers::with(2).await;
    // Other messages are added: first exactly as many as a start reads back itself, and then one more.
    for (more, written) in [(16 * PAGE, 2), (1, 16 * PAGE + 3)] {
        servers.broker.go_back(0, more as usize);
        servers.recorder.attach(Mismatch::IsGap).await.unwrap();
        assert_eq!(servers.recorder.written_up_to().await, written);
    }
}

#[tokio::test(start_paused = true)]
async fn copies_at_the_end_are_reported_until_the_journal_has_them() {
    let servers = TestServers::with(1).await;
    let has_copies = async |last| {
        servers.recorder.detect_copies(last).await.unwrap();
        servers.recorder.take_new_copies()
    };
    servers.publish(2..=2).await;
    servers.broker.replay(2);
    assert!(!has_copies(2).await && has_copies(4).await);
    servers.recorder.write_up_to(4).await.unwrap();
    assert!(!has_copies(4).await);
    assert_eq!(servers.head().await.deleted, [3..=4]);
}

#[tokio::test(start_paused = true)]
async fn the_last_common_event_says_more_about_a_stream_than_its_creation_time() {
    let servers = TestServers::with(2).await;
    // The last page has no event.
    servers.broker.go_back(0, 2);
    servers.recorder.write_up_to(4).await.unwrap();
    servers.broker.go_back(3, 0);
    servers.publish(7..=9).await;
    assert_eq!(servers.relation().await, Relation::Other);

    let before = servers.broker.state().await.unwrap();
    servers.broker.recreate_for_refill();
    assert!(compare(&servers.journal, &servers.head().await, &servers.broker, &before).await.is_err());
    assert_eq!(servers.relation().await, Relation::New);
    servers.broker.begin_at(2).await.unwrap();
    assert_eq!(servers.relation().await, Relation::Same);
    servers.broker.recreate(1);
    servers.broker.remove(1..=1);
    assert_eq!(servers.relation().await, Relation::Other);
}

#[tokio::test(start_paused = true)]
async fn a_stream_of_another_name_continues_a_journal_only_if_it_has_its_events() {
    let servers = TestServers::with(4).await;
    servers.change(JournalChange::Rename("ORIGIN".into())).await;
    servers.broker.change_creation_time();
    servers.broker.go_back(1, 0);
    assert_eq!(servers.recorder.attach(Mismatch::IsGap).await.unwrap_err().code, error::STREAM_WENT_BACK);
    servers.broker.recreate(0);
    assert_eq!(servers.relation().await, Relation::Other);
}

#[tokio::test(start_paused = true)]
async fn a_plan_counts_while_the_stream_follows_it_or_has_a_hole_in_its_place() {
    let servers = TestServers::with(1).await;
    // Checks a plan for these sequences. `restarts` and `holes` are what the last search for holes has stored.
    let is_valid = async |planned, restarts: Option<&str>, holes: &[_]| {
        let head = Head {
            plan: Some(page(planned)),
            servers: restarts.map(Into::into),
            holes: holes.to_vec(),
            ..servers.head().await
        };
        valid_plan(&head, &servers.broker, &servers.broker.state().await.unwrap()).await.unwrap().is_some()
    };
    assert!(is_valid(2..=2, None, &[]).await);
    servers.publish(2..=2).await;
    assert!(is_valid(2..=4, None, &[]).await && !is_valid(2..=2, None, &[]).await);
    servers.publish(9..=9).await;
    assert!(!is_valid(2..=4, None, &[]).await);
    servers.broker.lose(3..=3);
    assert!(is_valid(2..=4, Some("0"), &[]).await && is_valid(2..=4, Some("1"), &[3..=3]).await);
    assert!(!is_valid(2..=4, Some("1"), &[]).await && !is_valid(2..=4, None, &[]).await);
}

/// A scripted series of checkpoints: each change reveals the next one. Transaction 9 is the witness.
struct Checkpoints(RefCell<Vec<Checkpoint>>);

impl Surveyor for Checkpoints {
    async fn checkpoint(&self) -> Result<Option<Checkpoint>, Fault> {
        Ok(self.0.borrow().first().cloned())
    }
    async fn checkpoint_changed(&self) {
        self.0.borrow_mut().remove(0);
    }
    async fn survey(&self) -> Result<Survey, Fault> {
        Ok(Survey { limits: [("outbox".into(), Limit::Time(1))].into(), witness: Some(9) })
    }
    async fn dead_letters_in_broker(&self, _: &Checkpoint) -> Result<Vec<String>, Fault> {
        Ok(Vec::new())
    }
}

#[tokio::test(start_paused = true)]
async fn a_boundary_waits_for_its_witness_in_the_same_history_and_is_due_when_the_floor_passes_it() {
    let checkpoint = |timeline, stream: &str, snapshot: &str| Checkpoint {
        stream: stream.parse().ok(),
        visible: Some(Visible { snapshot: snapshot.into(), after: Lsn::ZERO }),
        ..Checkpoint::new(Confirmed { history: History { system_id: 7, timeline }, lsn: Lsn(1) }, Timestamp(0))
    };
    let (servers, good) = (TestServers::with(0).await, checkpoint(1, "S a 8", "10:10:"));
    let with_gap = Checkpoint { gap: Some("gap".into()), ..good.clone() };
    // Only the last of these checkpoints continues the first: the others have a gap, another timeline or another
    // stream.
    for later in [with_gap, checkpoint(2, "S a 8", "10:10:"), checkpoint(1, "S b 8", "10:10:"), good] {
        assert!(Boundary::is_due(&servers.journal).await.unwrap());
        Boundary::draw(&servers.journal, &Checkpoints(vec![checkpoint(1, "S a 5", "9:9:"), later].into()))
            .await
            .unwrap();
    }
    for (floor, is_due) in [(6, false), (7, true)] {
        servers.change(JournalChange::RaiseFloor(floor, None)).await;
        assert_eq!(Boundary::is_due(&servers.journal).await.unwrap(), is_due);
    }
    let (drawn, _) = servers.journal.boundary().await.unwrap().unwrap();
    assert_eq!(Boundary::from_json(Some(&drawn.to_json()), 5), drawn);
}

#[test]
fn a_page_can_be_cut_and_counts_its_trimmed_entries() {
    assert_eq!((page(3..=7).up_to(5), page(3..=7).up_to(2)), (Some(page(3..=5)), None));
    assert_eq!(page(3..=7).dropped(&[entry(3), entry(5), entry(6)], &(4..=9)), 2);
    assert_eq!(page(3..=7).dropped(&[entry(3)], &(1..=5)), 2);
    assert_eq!(page(3..=7).oldest_row_at, Some(Timestamp(0)));
    assert_eq!((sequences::count(&[3..=7, 9..=9]), sequences::after(&[3..=7], 5)), (6, vec![6..=7]));
}

#[test]
fn origins_shapes_and_uuids_keep_their_stored_forms() {
    assert!(
        [EntryOrigin::Row, EntryOrigin::Retried, EntryOrigin::Parked]
            .into_iter()
            .all(|origin| EntryOrigin::of(origin.header()) == origin)
    );
    assert_eq!(entry(1).shape, 220);
    assert!(!entry(1).is_same_event(&JournalEntry { id: "2".into(), ..entry(1) }));
    assert!(!entry(1).is_same_event(&JournalEntry { id: "1".into(), ..entry(2) }));
    let uuid = |last| page::uuid(&format!("01234567-89ab-cdef-0123-456789abcde{last}"));
    assert_eq!(['f', 'g', ':', 'F'].map(uuid), [Some(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef), None, None, None]);
}

#[tokio::test(start_paused = true)]
async fn a_page_is_limited_by_its_bytes_and_also_if_it_is_read_back() {
    let servers = TestServers::with(0).await;
    servers.recorder.note(
        (1..=3).map(|sequence| (JournalEntry { id: "x".repeat(128 * 1024).into(), ..entry(sequence) }, None)),
        false,
    );
    servers.recorder.write_notes().await.unwrap();
    assert_eq!(servers.pages().await, [(1..=2, PageSource::Sent), (3..=3, PageSource::Sent)]);

    let servers = TestServers::with(2).await;
    servers.broker.go_back(0, PAGE as usize + 1);
    servers.recorder.write_up_to(PAGE + 3).await.unwrap();
    assert_eq!(
        servers.pages().await,
        [1..=2, 3..=PAGE + 2, PAGE + 3..=PAGE + 3].map(|range| (range, PageSource::ReadBack))
    );
}

#[tokio::test(start_paused = true)]
async fn a_new_recorder_knows_the_plan() {
    let servers = TestServers::with(2).await;
    servers.recorder.plan(2, Some(page(3..=4))).await.unwrap();
    servers.recorder.stop();
    servers.recorder.attach(Mismatch::IsAccepted).await.unwrap();
    assert_eq!((servers.recorder.planned_to(), servers.head().await.end), (4, 2));
}

#[tokio::test(start_paused = true)]
async fn the_first_journal_takes_the_history_that_the_stream_names() {
    let (broker, journal) =
        (TestServers::with(0).await.broker, MemoryJournal::new(&MemoryCheckpoints::new(0.0, 0), 0.0, 0));
    let history = broker.mark().created;
    broker.recreate_for_refill();
    Recorder::new(journal.clone(), broker).attach(Mismatch::IsGap).await.unwrap();
    assert_eq!(journal.head().await.unwrap().unwrap().history, history);
}

#[tokio::test(start_paused = true)]
async fn a_lost_message_among_copies_is_a_hole_unless_the_stream_is_a_cache() {
    for is_cache in [false, true] {
        let servers = TestServers::with(2).await;
        servers.change(JournalChange::Holes("0".into(), Vec::new())).await;
        servers.publish(3..=6).await;
        servers.broker.replay(3);
        servers.broker.lose(4..=4);
        let recorder = Recorder::new(servers.journal.clone(), servers.broker.clone());
        let recorder = if is_cache { recorder.with_cache(cache()) } else { recorder };
        recorder.attach(Mismatch::IsGap).await.unwrap();
        assert_eq!(recorder.write_up_to(9).await.is_ok(), is_cache);
    }
}

#[test]
fn a_uuid_takes_sixteen_bytes_and_is_read_as_it_was_written() {
    let entry =
        JournalEntry { id: "01234567-89ab-cdef-0123-456789abcdef".into(), origin: EntryOrigin::Parked, ..entry(16) };
    let mut writer = PageWriter::new(16, PageSource::ReadBack);
    writer.push(&entry, None);
    let page = writer.finish(20);
    assert_eq!((page.bytes.len(), page.oldest_row_at, page.dropped(&[], &(1..=20))), (23, None, 0));
    let plan = JournalPage::from_plan(&page.to_plan()).unwrap();
    assert_eq!((plan.entries(), plan.range), (Some(vec![entry]), 16..=20));
    assert_eq!(JournalPage { bytes: vec![4], ..page }.entries(), None, "it has the form of a later version");
}
