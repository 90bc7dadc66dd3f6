//! Reads configuration values from environment variables of the form `WALJET_SECTION__KEY`.

use std::ffi::OsString;

use waljet_fault::Fault;
use waljet_job::halt;

use super::origin::{GivenValue, ValueOrigin};
use super::value::RawValue;
use crate::error::CONFIG_VALUE;

/// The prefix of all waljet variables.
const PREFIX: &str = "WALJET_";

/// Variables for the demo and the tests. They are not configuration keys.
const NOT_CONFIGURATION: [&str; 6] = [
    "WALJET_PG_BIN",
    "WALJET_OLD_PG_BIN",
    "WALJET_NATS_SERVER",
    "WALJET_OLD_NATS_SERVER",
    "WALJET_TOOLS",
    "WALJET_KEEP",
];

/// Reads waljet's variables. A name without a section is passed on unchanged, so that it is rejected as an unknown key.
pub(crate) fn read(variables: &[(OsString, OsString)]) -> (Vec<GivenValue>, Vec<Fault>) {
    let (mut given, mut faults) = (Vec::new(), Vec::new());
    for (name, value) in variables {
        let Some(name) = name.to_str().filter(|name| is_ours(name)) else { continue };
        match value.to_str() {
            Some(value) => given.push(GivenValue {
                path: path(name),
                raw: RawValue::Untyped(value.to_owned()),
                origin: ValueOrigin::Environment(name.to_owned()),
            }),
            None => faults.push(halt(CONFIG_VALUE, format!("environment variable {name}: expected UTF-8"))),
        }
    }
    given.sort_by(|a, b| a.path.cmp(&b.path));
    (given, faults)
}

/// Returns whether a variable is meant for waljet.
fn is_ours(name: &str) -> bool {
    name.starts_with(PREFIX) && !NOT_CONFIGURATION.contains(&name) && !is_service_link(name)
}

/// Returns whether the variable is a Kubernetes service link for a service whose name starts with `waljet`. Kubernetes
/// adds these variables to every container in the namespace (see "Accessing the Service" in its documentation).
fn is_service_link(name: &str) -> bool {
    // Matches what follows `_PORT_` in a name such as `WALJET_PORT_9464_TCP_ADDR`.
    let is_port_and_protocol = |tail: &str| {
        let mut parts = tail.split('_');
        let has_number = parts.next().is_some_and(|part| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit()));
        has_number && parts.next().is_some_and(|part| matches!(part, "TCP" | "UDP" | "SCTP"))
    };
    !name.contains("__")
        && (name.ends_with("_SERVICE_HOST")
            || name.contains("_SERVICE_PORT")
            || name.ends_with("_PORT")
            || name.split_once("_PORT_").is_some_and(|(_, tail)| is_port_and_protocol(tail)))
}

/// Returns the dotted path that a variable stands for.
fn path(name: &str) -> String {
    name.strip_prefix(PREFIX).unwrap_or(name).replace("__", ".").to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn paths(names: &[&str]) -> Vec<String> {
        let variables: Vec<_> = names.iter().map(|name| (OsString::from(name), OsString::from("x"))).collect();
        read(&variables).0.into_iter().map(|given| given.path).collect()
    }

    #[test]
    fn variables_become_paths() {
        assert_eq!(
            paths(&["WALJET_POSTGRES__SLOT", "HOME", "WALJET_OUTBOX__COLUMNS__AGGREGATE_ID", "WALJET_SLOT"]),
            ["outbox.columns.aggregate_id", "postgres.slot", "slot"]
        );
    }

    #[test]
    fn what_kubernetes_adds_for_a_service_is_ignored() {
        let links = [
            "WALJET_SERVICE_HOST",
            "WALJET_SERVICE_PORT",
            "WALJET_SERVICE_PORT_METRICS",
            "WALJET_PORT",
            "WALJET_PORT_9464_TCP",
            "WALJET_PORT_9464_TCP_ADDR",
            "WALJET_METRICS_SERVICE_HOST",
        ];
        assert_eq!(paths(&links), Vec::<String>::new());
        assert_eq!(paths(&["WALJET_POSTGRES__PORT"]), ["postgres.port"]);
    }
}
