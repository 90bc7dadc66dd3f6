//! Builds the options of the dispatcher (`waljet dispatch`), which reads the stream and hands events to workers. They
//! come from `[dispatch]`, and default to the relay's database, stream and subjects.

use waljet_dispatch::DispatcherOptions;
use waljet_relay::RelayOptions;

use super::libpq;
use super::resolve::Effective;
use super::values::Listen;

/// The settings of `waljet dispatch`.
#[derive(Clone, Debug)]
pub struct Dispatch {
    /// The options passed to the dispatcher.
    pub options: DispatcherOptions,
    /// Whether `dispatch.databases` is set.
    pub names_databases: bool,
    /// `dispatch.listen`; `None` if it is off.
    pub listen: Option<Listen>,
}

pub(crate) fn build(values: &Effective, relay: &RelayOptions) -> Dispatch {
    let databases = libpq::databases(values, "dispatch.databases");
    let names_databases = !databases.is_empty();
    let options = DispatcherOptions {
        databases: or_default(databases, &[relay.source.connect.direct()]),
        // The journal is the relay's record of published events, from which it can restore messages that NATS has lost
        // (a refill). If a refill is possible, the dispatcher reads the journal to learn whether a lost event will come
        // back.
        journal: relay.why_no_journal().is_none().then(|| relay.source.connect.clone()),
        archive: waljet_relay::journal::archive(relay),
        nats: relay.nats.clone(),
        stream: relay.stream.stream.clone(),
        streams: values.list("dispatch.streams"),
        subjects: or_default(values.list("dispatch.subjects"), relay.stream.subject_space.filters()),
        max_moved_events: values.size("dispatch.max_moved_events"),
        queued_bytes: None,
        checks_start: true,
        drain_timeout: relay.drain_timeout,
    };
    Dispatch { options, names_databases, listen: values.listen("dispatch.listen") }
}

fn or_default<T: Clone>(all: Vec<T>, default: &[T]) -> Vec<T> {
    if all.is_empty() { default.to_vec() } else { all }
}
