//! The status of a running relay, as its admin endpoint sends it.
//!
//! The relay may be from another release. So fields may be missing, and unknown fields are passed through.

#![allow(missing_docs, reason = "the members are those of the relay's own status")]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Map, Value};
use waljet_config::Address;
use waljet_fault::Hint;
use waljet_pipeline::EventCounts;
use waljet_pipeline::error::SLOT_ACTIVE;
use waljet_pipeline::journal::{EvictionBlocker, Holes, JournalMode, LateReader};
use waljet_relay::assemble::FaultSummary;
use waljet_relay::readers::CleanupBlocker;

use crate::PartStatus;
use crate::consumers::ConsumerState;

/// A relay's status. It serializes to the JSON that the relay has sent, plus any added members.
#[derive(Debug, Deserialize)]
pub struct RunningRelay {
    pub ready: bool,
    #[serde(flatten)]
    pub details: RelayDetails,
    /// The complete JSON object, including unknown fields.
    #[serde(skip)]
    whole: Map<String, Value>,
}

impl RunningRelay {
    /// Returns `None` if the text is not the status of a relay.
    pub fn parse(text: &str) -> Option<Self> {
        Some(Self { whole: serde_json::from_str(text).ok()?, ..serde_json::from_str(text).ok()? })
    }

    /// Returns whether the relay waits because another one is active.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        let source_fault = self.details.source.fault.as_ref();
        self.details.stands_by || source_fault.is_some_and(|fault| fault.code == SLOT_ACTIVE.name())
    }

    /// Returns the fault of a background task, by its member in the response.
    pub(crate) fn fault(&self, member: &str) -> Option<FaultSummary> {
        FaultSummary::deserialize(self.whole.get(member)?).ok()
    }

    /// Adds a member that the relay has not sent.
    pub(crate) fn with(mut self, name: &str, value: &impl Serialize) -> Self {
        self.whole.entry(name).or_insert_with(|| serde_json::json!(value));
        self.with_details_parsed_again()
    }

    /// Overwrites the consumer counts with newer ones. The relay's counts are cached, so they can lack a dead letter
    /// that the problems in the same status mention.
    pub(crate) fn with_counts_of(mut self, consumers: &[ConsumerState]) -> Self {
        for cached in self.whole.get_mut("consumers").and_then(Value::as_array_mut).into_iter().flatten() {
            let is_same = |new: &&ConsumerState| cached["name"] == new.name && cached["database"] == new.database;
            if let Some(new) = consumers.iter().find(is_same) {
                cached["waiting"] = new.waiting.into();
                cached["dead_letters"] = new.dead_letters.into();
            }
        }
        self.with_details_parsed_again()
    }

    fn with_details_parsed_again(mut self) -> Self {
        self.details = RelayDetails::deserialize(&self.whole).unwrap_or(self.details);
        self
    }
}

impl Serialize for RunningRelay {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.whole.serialize(serializer)
    }
}

/// Declares structures whose members may all be missing.
macro_rules! lenient {
    ($($name:ident { $($member:ident: $kind:ty),+ })+) => {$(
        #[derive(Debug, Default, Deserialize)]
        #[serde(default)]
        pub struct $name { $(pub $member: $kind),+ }
    )+};
}

lenient! {
    RelayDetails {
        version: String, reason: Option<String>, hint: Option<Hint>, polling: bool, source: SourceEnd, sink: SinkEnd,
        window: Window, events: EventCounts, lag_bytes: Option<u64>, lag_seconds: Option<f64>, checkpoint: Checkpoint,
        dead_letter_store: DeadLetters, postgres: Database, nats: Broker, parts: Vec<PartStatus>,
        consumers: Vec<Consumer>, stands_by: bool, clean_up_waits_for: Option<CleanupBlocker>, holes: Option<Holes>,
        store_is_held_by: Option<EvictionBlocker>, late_reader: Option<LateReader>, database: Option<Address>,
        journal: Option<JournalMode>
    }
    Consumer { name: String, lag_seconds: Option<f64>, waiting: u64, dead_letters: u64 }
    SourceEnd { state: String, fault: Option<Retries>, received_lsn: Option<String>, confirmed_lsn: Option<String> }
    SinkEnd {
        state: String, fault: Option<Retries>, mode: Option<String>, last_sequence: Option<u64>,
        read_back: Option<LastReadBack>, read_backs: ReadBacks
    }
    Retries { code: String, message: String, attempts: u64, seconds: f64, next_attempt_seconds: Option<f64> }
    LastReadBack { missing: Option<String> }
    ReadBacks { count: u64, messages: u64, found: u64, seconds: f64, unsure: u64 }
    Window { events: u64, bytes: u64, max_events: u64, max_bytes: u64, oldest_unacked_seconds: f64 }
    Checkpoint { store: String, confirmed_lsn: Option<String>, fault: Option<Retries> }
    DeadLetters { dead: u64, parked: u64, reasons: BTreeMap<String, Counts>, fault: Option<Retries> }
    Counts { dead: u64, parked: u64 }
    Database {
        server_version: Option<String>, slot: Option<Slot>, held_back: Vec<WalHolder>,
        matching_standby_names: Option<String>
    }
    Slot {
        name: String, active_pid: Option<i32>, confirmed_flush: Option<String>, retained_bytes: Option<u64>,
        safe_wal_size: Option<i64>, wal_status: Option<String>
    }
    WalHolder { what: String, remedy: String }
    Broker { server: Option<String>, server_version: Option<String>, stream: String }
}
