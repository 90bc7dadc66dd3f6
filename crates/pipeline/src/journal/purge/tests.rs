//! Tests of the purge against a model of nats-server, which has the faults of the older versions.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use fastrand::Rng;

use super::holds::intersection;
use super::*;

const OLD: Option<(u64, u64, u64)> = Some((2, 14, 6));
const FIXED: Option<(u64, u64, u64)> = Some((2, 14, 7));
const SUBJECTS: [&str; 3] = ["orders.placed", "refunds.issued", "payments.received"];

/// A stream in which each message was stored at the time that equals its sequence. Payments are another publisher's.
#[derive(Debug, Default)]
struct Model {
    messages: Mutex<BTreeMap<u64, &'static str>>,
    last: u64,
    version: Option<(u64, u64, u64)>,
    is_built_in: bool,
    list: Mutex<ConsumerList>,
    removals: Mutex<Vec<Removal>>,
    lookups: Mutex<usize>,
}

impl Model {
    /// `letters` has the first letter of each message's subject, or a dot for a deleted message.
    fn new(letters: &str, version: Option<(u64, u64, u64)>) -> Self {
        let subject = |letter| SUBJECTS.into_iter().find(|subject| subject.starts_with(letter));
        let messages = (1..).zip(letters.chars()).filter_map(|(at, letter)| Some((at, subject(letter)?))).collect();
        Self { messages: Mutex::new(messages), last: letters.len() as u64, version, ..Self::default() }
    }

    fn add(&self, consumer: ListedConsumer) {
        self.list.lock().unwrap().consumers.push(consumer);
    }

    /// Returns a durable consumer that has acknowledged its messages up to `ack_floor`.
    fn durable(name: &str, filters: &[&str], ack_floor: u64) -> ListedConsumer {
        let filters = filters.iter().map(ToString::to_string).collect();
        ListedConsumer { name: name.into(), filters, ack_floor }
    }

    fn unread(&self, consumer: &ListedConsumer) -> Vec<u64> {
        let messages = self.messages.lock().unwrap();
        let matches = |subject| consumer.filters.iter().any(|filter| covers(filter, subject));
        messages.range(consumer.ack_floor + 1..).filter(|(_, subject)| matches(subject)).map(|(at, _)| *at).collect()
    }

    fn next(&self, filter: &str, from: u64) -> Option<u64> {
        self.messages.lock().unwrap().range(from..).find(|(_, subject)| covers(filter, subject)).map(|(at, _)| *at)
    }

    async fn holds(&self, named_before: i64) -> Vec<(String, u64)> {
        let holds = Holds::read(self, Timestamp(named_before)).await.unwrap();
        holds.slowest_first().iter().map(|hold| (hold.consumer.clone(), hold.sequence)).collect()
    }
}

impl PurgeableStream for Model {
    fn purge_facts(&self) -> Call<'_, PurgeFacts> {
        let own = vec!["orders.>".to_owned(), "refunds.>".to_owned()];
        let Self { last, version, is_built_in, .. } = *self;
        let first = self.next(">", 0).unwrap_or(last + 1);
        let facts = PurgeFacts { first, last, event_subjects: own.clone(), own_subjects: own, is_built_in, version };
        Box::pin(async { Ok(facts) })
    }

    fn consumers(&self) -> Call<'_, ConsumerList> {
        Box::pin(async { Ok(self.list.lock().unwrap().clone()) })
    }

    fn next_message<'a>(&'a self, filter: &'a str, from: u64) -> Call<'a, Option<(u64, Timestamp)>> {
        *self.lookups.lock().unwrap() += 1;
        Box::pin(async move { Ok(self.next(filter, from).map(|at| (at, Timestamp(at.cast_signed())))) })
    }

    fn subjects(&self, range: Range<u64>) -> Call<'_, Vec<(u64, String)>> {
        let found = self.messages.lock().unwrap().range(range).map(|(at, subject)| (*at, (*subject).into())).collect();
        Box::pin(async { Ok(found) })
    }

    fn remove(&self, removal: Removal) -> Call<'_, ()> {
        self.messages.lock().unwrap().retain(|at, subject| match &removal {
            Removal::Before(end) => *end > 1 && at >= end,
            Removal::Matching(filter, end) => *end > 1 && at >= end || !covers(filter, subject),
            Removal::Messages(sequences) => !sequences.contains(at),
        });
        if let Removal::Matching(purged, _) = &removal
            && self.version < FIXED
        {
            let next = self.next(purged, 0).unwrap_or(self.last + 1);
            for consumer in &mut self.list.lock().unwrap().consumers {
                if consumer.filters.iter().any(|filter| covers(purged, filter)) {
                    consumer.ack_floor = consumer.ack_floor.max(next - 1);
                }
            }
        }
        self.removals.lock().unwrap().push(removal);
        Box::pin(async { Ok(()) })
    }
}

#[tokio::test]
async fn the_requests_depend_on_the_server_and_on_whose_messages_come_first() {
    use Removal::{Before, Matching, Messages};
    let filtered = vec![Matching("orders.>".into(), 4), Matching("refunds.>".into(), 4)];
    let cases = [
        (Model::new("opro", FIXED), 4, filtered),
        (Model::new("o.ro", OLD), 4, vec![Before(4)]),
        (Model::new("oproo", OLD), 5, vec![Before(2), Messages(vec![3, 4])]),
        (Model::new("poro", None), 4, vec![Messages(vec![2, 3])]),
        (Model::new("ppo", OLD), 3, vec![]),
        // No purge goes beyond the last message, and none ends at sequence 1.
        (Model::new("oro", OLD), 9, vec![Before(3), Messages(vec![3])]),
        (Model::new("o", OLD), 2, vec![Messages(vec![1])]),
        (Model::new("oo", FIXED), 1, vec![]),
        (Model::new("..o", FIXED), 3, vec![]),
        (Model { is_built_in: true, ..Model::new("oro", FIXED) }, 3, vec![Before(3)]),
    ];
    for (model, end, expected) in cases {
        purge(&model, &Holds::read(&model, Timestamp(0)).await.unwrap(), end).await.unwrap();
        assert_eq!(*model.removals.lock().unwrap(), expected, "{model:?}");
    }
}

#[tokio::test]
async fn a_long_range_is_purged_in_pieces() {
    let model = Model::new(&"o".repeat(INSPECTED as usize + 10), OLD);
    purge(&model, &Holds::read(&model, Timestamp(0)).await.unwrap(), INSPECTED + 5).await.unwrap();
    assert_eq!(*model.removals.lock().unwrap(), [Removal::Before(INSPECTED + 1), Removal::Before(INSPECTED + 5)]);
}

#[tokio::test]
async fn a_consumer_holds_only_from_its_first_waiting_event() {
    let model = Model::new("opoopr", OLD);
    model.add(Model::durable("matches nothing", &["orders.cancelled"], 0));
    model.add(Model::durable("payments", &["payments.>"], 0));
    assert_eq!(model.holds(99).await, []);
    model.add(Model::durable("rare", &["*.issued"], 0));
    model.add(Model::durable("named", &[">"], 1));
    assert_eq!(model.holds(99).await, [("named".into(), 3), ("rare".into(), 6)]);
}

#[tokio::test]
async fn few_holds_are_looked_up_but_the_first_one_always() {
    let model = Model::new(&("o".repeat(200) + "r"), OLD);
    (1..100).for_each(|floor| model.add(Model::durable("busy", &["orders.>"], floor)));
    for (named_before, lookups) in [(0, 1), (999, 20)] {
        assert_eq!(model.holds(named_before).await[0].1, 2);
        assert_eq!(std::mem::take(&mut *model.lookups.lock().unwrap()), lookups);
    }
    (0..50).for_each(|_| model.add(Model::durable("stale", &["refunds.>"], 0)));
    assert_eq!(model.holds(0).await[0], ("busy".into(), 2));
}

#[tokio::test]
async fn a_consumer_that_does_not_respond_prevents_the_purge() {
    let model = Model::new("oo", FIXED);
    model.list.lock().unwrap().missing.push("billing".into());
    assert!(Holds::read(&model, Timestamp(0)).await.unwrap_err().message.contains("\"billing\" does not respond"));
}

#[tokio::test]
async fn no_purge_takes_a_message_from_a_consumer_or_another_publisher() {
    const FILTERS: [&[&str]; 5] =
        [&[">"], &["refunds.>"], &["payments.>"], &["orders.placed", "refunds.issued"], &["refunds.*", "payments.*"]];
    for seed in 0..2000 {
        let mut random = Rng::with_seed(seed);
        let letters: String =
            (0..random.usize(1..12)).map(|_| char::from(*random.choice(b"ooorp.").unwrap())).collect();
        let model = Model::new(&letters, random.choice([None, OLD, FIXED]).unwrap());
        let end = random.u64(1..=model.last + 1);
        let mut consumer = || Model::durable("any", random.choice(FILTERS).unwrap(), random.u64(..=model.last));
        let listed = [consumer(), consumer()];
        listed.iter().cloned().for_each(|consumer| model.add(consumer));
        let holds = Holds::read(&model, Timestamp(0)).await.unwrap();
        // This one appears after the listing, so it may lose messages, but must get all that stay.
        model.add(consumer());
        let consumers = model.consumers().await.unwrap().consumers;

        let mut expected = model.messages.lock().unwrap().clone();
        let is_own = |subject: &str| !subject.starts_with("payments");
        let needed = listed.iter().flat_map(|consumer| model.unread(consumer)).filter(|at| is_own(expected[at]));
        let kept_from = needed.chain([end]).min().unwrap();
        expected.retain(|at, subject| *at >= kept_from || !is_own(subject));
        purge(&model, &holds, end).await.unwrap();
        assert_eq!(*model.messages.lock().unwrap(), expected, "seed {seed}");
        for (before, after) in consumers.iter().zip(&model.consumers().await.unwrap().consumers) {
            assert_eq!(model.unread(before), model.unread(after), "seed {seed}");
        }
    }
}

#[test]
fn two_filters_have_their_common_subjects() {
    let cases = [
        (">", "a.>", Some("a.>")),
        ("a.*.c", "a.>", Some("a.*.c")),
        ("*.b", "a.*", Some("a.b")),
        ("*.b.>", "a.>", Some("a.b.>")),
        ("a", "a.>", None),
        ("a.*", "a.b.c", None),
        ("a.>", "b.>", None),
    ];
    for (one, other, common) in cases {
        assert_eq!([intersection(one, other), intersection(other, one)].each_ref().map(Option::as_deref), [common; 2]);
    }
}

#[test]
fn listings_are_rare_unless_the_settings_ask_for_more_and_rarer_after_failures() {
    let pause = |interval, keep, failures| {
        listing_pause(Duration::from_secs(interval), Duration::from_secs(keep), failures).as_secs()
    };
    assert_eq!([pause(10, 3600, 0), pause(1, 3600, 0), pause(1, 5, 0), pause(900, 3600, 0)], [60, 6, 1, 900]);
    assert_eq!([pause(10, 3600, 1), pause(10, 3600, 99), pause(900, 3600, 1)], [120, 300, 900]);
}
