//! Compares the consumer's *effects*, the rows that it wrote for events, with the events that were published.

use std::collections::{HashMap, HashSet};

use serde::Serialize;
use waljet_fault::Fault;
use waljet_job::Progress;

use crate::Test;

/// The effects in the consumer's database, as they were last read.
pub(crate) struct Effects<'a> {
    test: &'a Test<'a>,
    /// The event id of each effect.
    pub(crate) ids: Vec<String>,
    pub(crate) progress: Box<dyn Progress>,
}

impl<'a> Effects<'a> {
    pub(crate) fn new(test: &'a Test<'a>) -> Self {
        Self { test, ids: Vec::new(), progress: test.reporter.begin("test-consumer") }
    }

    /// Reads the effects again, updates the progress display, and returns how many events of the test have an effect.
    pub(crate) async fn read(&mut self) -> Result<usize, Fault> {
        self.ids = self.test.session.first_column("read the effects", &self.test.request.effects).await?;
        let (generated, ids) = (&self.test.events.generated, self.ids.iter().collect::<HashSet<_>>());
        let count = generated.iter().filter(|event| ids.contains(&event.id)).count();
        self.progress.show(count as u64, generated.len() as u64);
        Ok(count)
    }
}

/// An event that was put into the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PublishedEvent {
    /// The event's id, which is also its `Nats-Msg-Id` header.
    pub(crate) id: String,
    /// The aggregate, whose events must keep their order.
    pub(crate) key: String,
}

/// How the effects differ from the expected ones: exactly one per event, in order within each key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Differences {
    /// Events without an effect.
    pub lost: Vec<String>,
    /// Events with several effects.
    pub duplicated: Vec<String>,
    /// Events that took effect after a later one of their key.
    pub reordered: Vec<String>,
}

impl Differences {
    /// Compares events with effects. Effects of other events, such as those of an earlier test, are ignored.
    pub(crate) fn between(generated: &[PublishedEvent], effects: &[String]) -> Self {
        let indexes: HashMap<&str, usize> = generated.iter().enumerate().map(|(at, event)| (&*event.id, at)).collect();
        // `effect_counts` has the number of effects of each event. `latest` has, for each key, the highest index of an
        // event that has had an effect so far. An event's first effect is out of order if its index is lower.
        let mut effect_counts = vec![0_usize; generated.len()];
        let mut latest: HashMap<&str, usize> = HashMap::new();
        let mut differences = Self::default();
        for (id, &at) in effects.iter().filter_map(|id| indexes.get_key_value(&**id)) {
            effect_counts[at] += 1;
            match effect_counts[at] {
                1 => {
                    let latest = latest.entry(&*generated[at].key).or_insert(at);
                    if *latest > at {
                        differences.reordered.push((*id).to_owned());
                    }
                    *latest = at.max(*latest);
                }
                2 => differences.duplicated.push((*id).to_owned()),
                _ => {}
            }
        }
        let lost = generated.iter().zip(&effect_counts).filter(|(_, count)| **count == 0);
        differences.lost = lost.map(|(event, _)| event.id.clone()).collect();
        differences
    }

    /// Returns whether there are no differences.
    pub(crate) fn is_empty(&self) -> bool {
        self.lost.is_empty() && self.duplicated.is_empty() && self.reordered.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares effects with the events `a1 a2 b1 a3 b2`, whose first letter is their key. Returns the lost, the
    /// duplicated and the reordered events.
    fn differences(effects: &str) -> [String; 3] {
        let generated = |id: &str| PublishedEvent { id: id.to_owned(), key: id[..1].to_owned() };
        let generated: Vec<PublishedEvent> = "a1 a2 b1 a3 b2".split(' ').map(generated).collect();
        let effects: Vec<String> = effects.split_whitespace().map(str::to_owned).collect();
        let differences = Differences::between(&generated, &effects);
        assert_eq!(differences.is_empty(), differences == Differences::default());
        [differences.lost, differences.duplicated, differences.reordered].map(|ids| ids.join(" "))
    }

    #[test]
    fn one_effect_for_each_event_in_the_order_of_each_key_is_right() {
        for effects in ["a1 a2 b1 a3 b2", "b1 b2 a1 a2 a3", "other a1 b1 a2 b2 other a3"] {
            assert_eq!(differences(effects), ["", "", ""], "{effects}");
        }
    }

    #[test]
    fn what_is_wrong_is_named() {
        assert_eq!(differences(""), ["a1 a2 b1 a3 b2", "", ""]);
        assert_eq!(differences("a1 b1 a3 b2"), ["a2", "", ""]);
        assert_eq!(differences("a1 a2 b1 a2 a2 a3 b2 a1"), ["", "a2 a1", ""]);
        assert_eq!(differences("a3 a1 a2 b1 b2"), ["", "", "a1 a2"]);
        assert_eq!(differences("a1 a3 a2 b2"), ["b1", "", "a2"]);
    }
}
