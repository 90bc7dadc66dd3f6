//! Tests of the changes, other than messages and pages, that a refill and a recorder request from the servers.

use std::sync::Mutex;

use super::*;
use crate::journal::expiry::RefilledExpiry;
use crate::journal::purge::{ConsumerList, PurgeFacts, PurgeableStream, Removal};
use crate::restore::refill::RefillOptions;

/// A spy that forwards requests to both simulated servers, and records those that change something.
#[derive(Clone, Debug)]
pub(super) struct Watched {
    pub(super) broker: Broker,
    pub(super) journal: MemoryJournal,
    pub(super) noted: Arc<Mutex<Vec<String>>>,
    pub(super) max_age: Option<Duration>,
    /// Whether a request to leave sequences empty has no effect.
    pub(super) is_frozen: bool,
}

impl Watched {
    pub(super) fn new(servers: &TestServers) -> Self {
        let (broker, journal) = (servers.broker.clone(), servers.journal.clone());
        Self { broker, journal, noted: Arc::default(), max_age: None, is_frozen: false }
    }

    /// Returns the requests since the last call.
    pub(super) fn requests(&self) -> Vec<String> {
        std::mem::take(&mut self.noted.lock().unwrap())
    }

    fn note(&self, request: String) {
        self.noted.lock().unwrap().push(request);
    }

    /// Returns the requests of a refill.
    async fn refill(
        &self,
        servers: &TestServers,
        options: RefillOptions,
        gone: &'static [u64],
        cache: Option<Cache>,
    ) -> Vec<String> {
        let mut refill = Refill { journal: self, stream: self, cache, ..servers.refill_to(self.broker.sink(), gone) };
        refill.run(options, &mut |_| {}).await.unwrap().unwrap();
        self.requests()
    }
}

impl PurgeableStream for Watched {
    fn purge_facts(&self) -> Call<'_, PurgeFacts> {
        self.broker.purge_facts()
    }

    fn consumers(&self) -> Call<'_, ConsumerList> {
        self.broker.consumers()
    }

    fn next_message<'a>(&'a self, filter: &'a str, from: u64) -> Call<'a, Option<(u64, Timestamp)>> {
        self.broker.next_message(filter, from)
    }

    fn subjects(&self, range: std::ops::Range<u64>) -> Call<'_, Vec<(u64, String)>> {
        self.broker.subjects(range)
    }

    fn remove(&self, removal: Removal) -> Call<'_, ()> {
        self.note(format!("remove {removal:?}"));
        PurgeableStream::remove(&self.broker, removal)
    }
}

impl JournaledStream for Watched {
    fn state(&self) -> Call<'_, StreamState> {
        Box::pin(async { Ok(StreamState { max_age: self.max_age, ..self.broker.state().await? }) })
    }

    fn messages(&self, range: RangeInclusive<u64>) -> Call<'_, Messages> {
        self.broker.messages(range)
    }

    fn entry_at(&self, sequence: u64) -> Call<'_, Option<Option<JournalEntry>>> {
        self.broker.entry_at(sequence)
    }

    fn deleted(&self) -> Call<'_, Vec<RangeInclusive<u64>>> {
        self.broker.deleted()
    }

    fn begin_at(&self, sequence: u64) -> Call<'_, ()> {
        self.note(format!("begin at {sequence}"));
        self.broker.begin_at(sequence)
    }

    fn leave_empty(&self, range: RangeInclusive<u64>) -> Call<'_, ()> {
        self.note(format!("leave {range:?} empty"));
        if self.is_frozen { Box::pin(async { Ok(()) }) } else { self.broker.leave_empty(range) }
    }

    fn remove_fillers(&self) -> Call<'_, ()> {
        self.broker.remove_fillers()
    }

    fn announce_copies<'a>(&'a self, copies: &'a Copies) -> Call<'a, ()> {
        self.note(format!("announce copies {:?}", Vec::from_iter(copies.values().flatten())));
        self.broker.announce_copies(copies)
    }

    fn announce<'a>(&'a self, continues: Option<(&'a str, u64)>) -> Call<'a, ()> {
        self.note(continues.map_or("announce no history".into(), |(_, until)| format!("announce history to {until}")));
        self.broker.announce(continues)
    }
}

impl Journal for Watched {
    fn head(&self) -> Call<'_, Option<Head>> {
        self.journal.head()
    }

    fn boundary(&self) -> Call<'_, Option<(Boundary, u64)>> {
        self.journal.boundary()
    }

    fn change(&self, change: JournalChange) -> Call<'_, ()> {
        self.note(match &change {
            JournalChange::Begin(head) => format!("new journal after {}", head.end),
            JournalChange::Continue(_, end) => format!("continue to {end}"),
            JournalChange::Copies(copies) => format!("note copies {:?}", Vec::from_iter(copies.values().flatten())),
            JournalChange::GiveUp { events, sequences, .. } => format!("give up {events} of {sequences:?}"),
            JournalChange::IdRules(rules) => format!("ids from {}", rules[0].from),
            other => format!("{other:?}"),
        });
        self.journal.change(change)
    }

    fn add<'a>(&'a self, page: &'a JournalPage, created: &'a str) -> Call<'a, bool> {
        self.journal.add(page, created)
    }

    fn pages(&self, from: u64, bytes: usize) -> Call<'_, Vec<JournalPage>> {
        self.journal.pages(from, bytes)
    }

    fn last_missing(&self, up_to: u64) -> Call<'_, Option<RangeInclusive<u64>>> {
        self.journal.last_missing(up_to)
    }

    fn end_of_pages_older_than(&self, age: Duration) -> Call<'_, Option<u64>> {
        self.journal.end_of_pages_older_than(age)
    }
}

fn options(confirmed: u64, policy: RefillPolicy) -> RefillOptions {
    RefillOptions { confirmed, policy, stands_by: false, now: Timestamp(2_000_000) }
}

#[tokio::test(start_paused = true)]
async fn missing_events_are_given_up_before_their_sequences_are_left_empty() {
    let servers = TestServers::with(8).await;
    let (watched, options) = (Watched::new(&servers), options(8, RefillPolicy::Given));
    servers.change(JournalChange::Deleted(vec![4..=4])).await;
    servers.broker.recreate(0);
    let expected = [
        "announce history to 8",
        "continue to 8",
        "give up 2 of [1..=2]",
        "begin at 3",
        "leave 4..=4 empty",
        "give up 1 of [6..=6]",
        "leave 6..=6 empty",
    ];
    assert_eq!(watched.refill(&servers, options, &[1, 2, 6], None).await, expected);
    assert!(watched.refill(&servers, options, &[], None).await.is_empty(), "a complete stream needs nothing");
}

#[tokio::test(start_paused = true)]
async fn lost_sequences_without_events_are_announced_as_copies_only_in_a_built_in_store() {
    let (own, note, announce, leave) =
        (options(4, RefillPolicy::OwnBroker), "note copies [3..=4]", "announce copies [3..=4]", "leave 3..=4 empty");
    // Sequences 3 and 4 are copies. Each case has the options, how many messages are lost, and the expected requests.
    for (options, lost, expected) in [
        (own, 2, &["continue to 4", note, announce, leave][..]),
        (own, 0, &[note]),
        (RefillOptions { stands_by: true, ..own }, 2, &[announce, leave]),
        (options(4, RefillPolicy::Given), 2, &["continue to 4", leave]),
    ] {
        let servers = TestServers::with(2).await;
        servers.broker.replay(2);
        servers.recorder.write_up_to(4).await.unwrap();
        servers.broker.go_back(lost, 0);
        assert_eq!(Watched::new(&servers).refill(&servers, options, &[], None).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_cache_gets_only_the_newest_events() {
    for (lost, requests, stream) in
        [(3, &["continue to 6", "begin at 5"][..], "----56"), (2, &["continue to 6"], "123456")]
    {
        let servers = TestServers::with(6).await;
        servers.broker.go_back(lost, 0);
        assert_eq!(
            Watched::new(&servers).refill(&servers, options(6, RefillPolicy::OwnBroker), &[], Some(cache())).await,
            requests
        );
        assert_eq!(servers.stream(), stream);
    }
}

#[tokio::test(start_paused = true)]
async fn events_beyond_the_maximum_age_are_neither_stored_again_nor_missing() {
    let servers = TestServers::with(6).await;
    servers.broker.go_back(6, 0);
    let watched = Watched { max_age: Some(Duration::from_secs(1)), ..Watched::new(&servers) };
    assert_eq!(
        watched.refill(&servers, options(6, RefillPolicy::None), &[], None).await,
        ["continue to 6", "begin at 7"]
    );
}

#[tokio::test(start_paused = true)]
async fn refilled_events_expire_only_up_to_a_durable_consumer() {
    let servers = TestServers::with(6).await;
    servers.journal.change(JournalChange::Continue(servers.broker.mark().created, 5)).await.unwrap();
    let watched = Watched { max_age: Some(Duration::from_secs(3600)), ..Watched::new(&servers) };
    let mut expiry = RefilledExpiry::default();
    // The consumers are not listed again at once, so the second step removes nothing.
    for (seconds, ack_floor, removed) in
        [(0, 2, &["remove Before(3)"][..]), (3, 6, &[]), (60, 6, &["remove Before(6)"])]
    {
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        servers.broker.set_durable(ack_floor);
        let (state, times) = (watched.state().await.unwrap(), (Duration::from_secs(3), Timestamp(i64::MAX)));
        expiry.poll((&watched, &watched), &state, times).await.unwrap();
        assert_eq!(watched.requests(), removed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_recorder_notes_from_where_its_ids_apply_and_ends_a_history_that_it_gives_up() {
    let servers = TestServers::with(2).await;
    let (watched, rule) = (Watched::new(&servers), IdRule::of(&crate::testing::options().outbox));
    let recorder = Recorder::new(watched.clone(), watched.clone()).with_id_rule(rule);
    recorder.attach(Mismatch::IsGap).await.unwrap();
    servers.publish(3..=3).await;
    recorder.write_up_to(3).await.unwrap();
    assert_eq!(watched.requests(), ["ids from 3"]);
    servers.broker.recreate_for_refill();
    recorder.attach(Mismatch::IsAccepted).await.unwrap();
    assert_eq!(watched.requests(), ["announce no history", "new journal after 0", "ids from 1"]);
    servers.broker.recreate(1);
    recorder.attach(Mismatch::IsGap).await.unwrap();
    assert_eq!(watched.requests(), ["new journal after 0", "ids from 2"]);
}
