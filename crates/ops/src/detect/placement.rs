//! Decides which relay publishes the tables of `waljet config detect`, when the database has other relays or needs some.
//!
//! A relay has one stream. So a table joins the running relay if it has the same stream, and otherwise gets a relay
//! with a slot of its own. That is also how one table gets a relay for each of its streams.

use serde_json::Value;
use waljet_config::Effective;
use waljet_config::detected::{configured_tables, file_settings};
use waljet_config::error::CONFIG_CONFLICT;
use waljet_event::filter::covers;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_jetstream::ExistingStream;
use waljet_job::halt;
use waljet_postgres::installation::RelayState;
use waljet_postgres::{SharedControlConnection, TableName, TableSample};
use waljet_relay::RelayOptions;

use super::setting::Setting;
use super::tables;

/// The default ports of the relay, the deliverer and the dispatcher end here.
const LAST_DEFAULT_PORT: usize = 9466;
/// The longest name of a slot.
const MAX_SLOT_LENGTH: usize = 63;

/// The relay for which the configuration is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    /// A new relay with the configured slot.
    New,
    /// A new relay beside others, which needs its own slot and its own admin port.
    Separate,
    /// The relay of the configured slot, which is already set up.
    Existing,
}

/// The relays that the database has.
pub(super) struct Relays<'a> {
    options: &'a RelayOptions,
    all: Vec<RelayState>,
}

impl<'a> Relays<'a> {
    /// A role that may only read the outbox sees no relay.
    pub(super) async fn read(options: &'a RelayOptions) -> Self {
        let shared = SharedControlConnection::default();
        let mut all = Box::pin(RelayState::all(&options.source.connect, &shared)).await.unwrap_or_default();
        all.retain(|relay| relay.stream.is_some() && (relay.has_slot || relay.polls));
        Self { options, all }
    }

    fn own(&self) -> Option<&RelayState> {
        self.all.iter().find(|relay| relay.slot == self.options.source.slot)
    }

    /// Returns the stream of the configured slot's relay.
    fn own_stream(&self) -> Option<&str> {
        self.own()?.stream.as_deref()
    }

    /// Returns whether a slot belongs to one of the relays.
    pub(super) fn have_slot(&self, slot: &str) -> bool {
        self.all.iter().any(|relay| relay.slot == slot)
    }

    /// Returns whether the configured slot has a relay, which does not publish this table.
    pub(super) fn lack(&self, table: &TableSample) -> bool {
        self.own().is_some_and(|own| !publishes(own, table))
    }

    /// Returns the relay's configuration if the tables can be added to it, and then keeps only the tables that it lacks.
    pub(super) fn take_kept(&self, given: &Effective, tables: &mut Vec<TableSample>) -> Option<Kept> {
        let configured = configured_tables(given);
        let is_configured = |table: &TableName| configured.iter().any(|name| name == table || name.matches(table));
        let is_new = |table: &TableSample| self.lack(table) && !table.tables().iter().any(is_configured);
        if !self.own()?.covered().all(|table| is_configured(&table)) || !tables.iter().any(is_new) {
            return None;
        }
        tables.retain(is_new);
        Some(Kept {
            settings: file_settings(given).into_iter().map(Setting::copied).collect(),
            tables: given.count("outbox.tables") + 1,
            rules: given.count("route.rules"),
            filters: self.options.stream.subject_space.filters().to_vec(),
        })
    }

    /// Chooses the relay for tables whose events go to `stream`. `is_one_of_several` is whether they have other streams.
    pub(super) fn place(&self, tables: &[TableSample], stream: Option<&str>, is_one_of_several: bool) -> Placement {
        let has_new_table = tables.iter().any(|table| self.lack(table));
        let names_another_slot = self.options.invocation.slot.is_some() && self.own().is_none() && !self.all.is_empty();
        match self.own_stream() {
            Some(own) if stream.is_none_or(|stream| stream == own) => Placement::Existing,
            _ if has_new_table || is_one_of_several || names_another_slot => Placement::Separate,
            _ => Placement::New,
        }
    }

    /// Fails if the existing relay would lose a table with a configuration for only these.
    pub(super) fn require_own_tables(&self, tables: &[TableSample]) -> Result<(), Fault> {
        let is_missing = |name: &TableName| tables.iter().all(|table| !table.tables().contains(name));
        let Some(missing) = self.own().and_then(|own| own.covered().find(is_missing)) else { return Ok(()) };
        let what = format!(
            "relay {:?} publishes table {missing}, which the new configuration would lack",
            self.options.source.slot
        );
        let names: Vec<_> = tables.iter().map(|table| table.name.clone()).collect();
        let detect = command(format!("config detect{}", tables::options(&names)));
        Err(halt(CONFIG_CONFLICT, what).hint(hint!(
            "to add to that relay, repeat the command with its configuration, and write to another file, since a shell \
             empties the output file first; for a separate relay: {}",
            detect.with_slot("NAME", None)
        )))
    }

    /// Returns the settings in which a separate relay differs from the others. They depend only on the streams, so that
    /// all configurations can be generated before the first relay exists.
    pub(super) fn settings_of_separate(
        &self,
        tables: &[TableSample],
        stream: Option<&ExistingStream>,
        streams: &[ExistingStream],
    ) -> Vec<Setting> {
        let (flags, name) = (&self.options.invocation, stream.map_or("", |stream| stream.name.as_str()));
        let number = 1 + streams.iter().filter(|other| other.name.as_str() < name).count();
        let mut slot = slot_for(name, "");
        if streams.iter().any(|other| other.name != name && slot_for(&other.name, "") == slot) {
            slot = slot_for(name, &format!("_{number}"));
        }
        let slot = flags.slot.clone().unwrap_or(slot);
        let listen = Setting::new("admin.listen", format!("127.0.0.1:{}", LAST_DEFAULT_PORT + number));
        let mut all = vec![
            Setting::new("postgres.slot", slot.as_str()),
            listen.doubt("Each relay on a machine needs a port of its own."),
        ];
        // A shared publication would send each relay the rows of the other's tables.
        let is_published = self.all.iter().any(|relay| tables.iter().any(|table| publishes(relay, table)));
        if !self.all.is_empty() && !is_published && !self.options.polls() && flags.publication.is_none() {
            all.push(Setting::new("postgres.publication", slot));
        }
        all
    }
}

fn publishes(relay: &RelayState, table: &TableSample) -> bool {
    relay.covered().any(|name| table.tables().contains(&name))
}

fn slot_for(stream: &str, suffix: &str) -> String {
    let name = stream.chars().map(|c| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' });
    "waljet_".chars().chain(name).take(MAX_SLOT_LENGTH - suffix.len()).chain(suffix.chars()).collect()
}

/// The configuration of a running relay, to which tables are added. All its settings stay, so that the messages of its
/// present tables do not change.
#[derive(Clone, Debug)]
pub(super) struct Kept {
    settings: Vec<Setting>,
    /// The number of its sections for tables.
    pub(super) tables: usize,
    /// The number of its rules.
    pub(super) rules: usize,
    /// Its `route.subjects`.
    filters: Vec<String>,
}

impl Kept {
    /// Returns its settings, with `route.subjects` widened to the filters of the new tables.
    pub(super) fn with_filters(&self, added: &[&str]) -> Vec<Setting> {
        let mut all = self.settings.clone();
        let added: Vec<_> =
            added.iter().copied().filter(|new| !self.filters.iter().any(|old| covers(old, new))).collect();
        if !added.is_empty() {
            let old = self.filters.iter().map(String::as_str).filter(|old| !added.iter().any(|new| covers(new, old)));
            let filters = Value::from_iter(old.chain(added.iter().copied()));
            all.retain(|setting| setting.key != "route.subjects");
            all.push(Setting::new("route.subjects", filters));
        }
        all
    }
}
