//! `[dispatch]`: the settings of `waljet dispatch`.

use waljet_dispatch::Options;
use waljet_relay::RelayOptions;

use super::deliver::Listen;
use super::libpq;
use super::origin::ValueOrigin;
use super::resolve::Effective;
use super::values::Values;

/// The settings of `waljet dispatch`.
#[derive(Clone, Debug)]
pub struct Dispatch {
    /// What the dispatcher reads.
    pub options: Options,
    /// Whether `dispatch.databases` is set.
    pub names_databases: bool,
    /// `None` if it is off.
    pub listen: Option<Listen>,
}

pub(crate) fn build(effective: &Effective, values: &Values<'_>, relay: &RelayOptions) -> Dispatch {
    let databases: Vec<_> = values.urls("dispatch.databases").iter().flat_map(|url| libpq::typed(url)).collect();
    let names_databases = !databases.is_empty();
    let options = Options {
        databases: or_one(databases, &relay.source.connect.direct()),
        nats: relay.nats.clone(),
        stream: relay.stream.stream.clone(),
        subjects: or_one(values.list("dispatch.subjects"), &relay.stream.subject_space),
        drain_timeout: relay.drain_timeout,
    };
    let address = values.text("dispatch.listen");
    let is_default = effective.entry("dispatch.listen").is_none_or(|entry| entry.origin == ValueOrigin::Default);
    let is_off = address == "off" || is_default && values.text("admin.listen") == "off";
    Dispatch { options, names_databases, listen: (!is_off).then_some(Listen { address, is_default }) }
}

fn or_one<T: Clone>(all: Vec<T>, default: &T) -> Vec<T> {
    if all.is_empty() { vec![default.clone()] } else { all }
}
