//! What `waljet dev` adds to the configuration: fixed settings, defaults, and free ports for NATS and the status page.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use waljet_config::database_url::{DATABASE_URL, exported};
use waljet_config::error::CONFIG_CONFLICT;
use waljet_config::{Config, Effective, Inputs, Settings, nats_server};
use waljet_job::{Failure, halt};

use super::directory::MASTER_KEY;
use super::project::Project;
use crate::machine::ports::{ADMIN_PORT, candidates, reserve, reserve_from};

/// The name under which the relay saves its position (its checkpoint). It tells a developer's database from that of a
/// server, in all releases.
pub(crate) const CHECKPOINT: &str = "waljet_dev";
/// The `application_name` of the sessions. Commands in a second terminal use it too, so that they do not look like
/// another installation.
pub(super) const APPLICATION_NAME: &str = "waljet dev";

/// Settings that override the configuration file, which may have been written for production.
const FIXED: [(&str, &str); 6] = [
    ("postgres.source", "poll"),
    ("checkpoint.store", "postgres"),
    ("replay.window", "0s"),
    ("deliver.allow_http", "true"),
    ("postgres.slot", CHECKPOINT),
    ("postgres.application_name", APPLICATION_NAME),
];

/// Settings that apply unless the developer has set the key.
const DEFAULTS: [(&str, &str); 7] = [
    // `waljet wait` reads the checkpoint, so each test waits for the next one.
    ("checkpoint.interval", "50ms"),
    ("poll.idle_interval", "100ms"),
    ("deliver.master_key_file", MASTER_KEY),
    ("deliver.allow_networks", "127.0.0.0/8, ::1"),
    ("deliver.retry_initial", "1s"),
    ("log.format", "text"),
    // The warnings of the checks are about production, such as that there is only one NATS server.
    ("log.level", "warn,waljet_checks=off"),
];

const NATS_PORT: u16 = 4222;

/// Reads what the developer has set, ignoring the settings of other processes in the directory. Faults are reported
/// when the whole configuration is loaded.
pub(super) fn given(inputs: &Inputs) -> Effective {
    waljet_config::read(&Inputs { settings: Some(Settings::default()), ..inputs.clone() }).0
}

/// Returns the settings, and the port of the NATS server if we have to start it.
pub(super) fn complete(inputs: &Inputs, given: &Effective, project: &Project) -> (Settings, Option<u16>) {
    let mut values = BTreeMap::new();
    let mut set = |key: &str, value: &str| drop(values.insert(key.to_owned(), value.to_owned()));
    FIXED.into_iter().for_each(|(key, value)| set(key, value));
    for (key, value) in DEFAULTS {
        // `deliver.master_key` is the alternative to a key file.
        let has_alternative = key == "deliver.master_key_file" && given.is_given("deliver.master_key");
        if !given.is_given(key) && !has_alternative {
            set(key, value);
        }
    }
    if let Some(url) = &project.database_url {
        set("postgres.url", url);
    }
    let listen = given.text_if("admin.listen").filter(|_| given.is_given("admin.listen"));
    set("admin.listen", &listen.unwrap_or_else(|| format!("127.0.0.1:{}", free_port(ADMIN_PORT))));
    let mut port = None;
    let mut nats_url = given.urls("nats.url").join(",");
    if !given.is_given("nats.url") {
        port = own_server_port(project);
        nats_url = match port {
            Some(port) => format!("nats://127.0.0.1:{port}"),
            None => project.nats_url.clone().unwrap_or_default(),
        };
        set("nats.url", &nats_url);
    }
    let program = std::env::current_exe().ok().filter(|path| path.to_str().is_some());
    let settings = Settings {
        file: inputs.file.clone(),
        values,
        nats_url,
        program,
        database_origin: Some(project.database_origin.clone()),
        database_url: exported(DATABASE_URL),
        passed_over: given.named_database().filter(|_| !given.is_set("postgres.url")),
        ..Settings::default()
    };
    (settings, port)
}

/// Returns the port on which `waljet dev` starts its own NATS server, or `None` if it uses the server in `NATS_URL`.
fn own_server_port(project: &Project) -> Option<u16> {
    match (project.nats_port, project.nats_url.as_deref()) {
        (Some(port), _) => Some(port),
        // If `NATS_URL` names a local port on which nothing listens, start the server there. The variable often stays
        // set in a terminal after the server of an earlier run is gone.
        (None, Some(url)) => unused_local_port(url),
        (None, None) => Some(free_port(NATS_PORT)),
    }
}

/// Avoids the admin address and the NATS server of other instances. All instances in a directory read the same
/// variables and files, but two databases cannot share a stream. Returns a port if this instance must start its own
/// NATS server.
pub(super) fn avoid_other_instances(settings: &mut Settings, others: &[Settings]) -> Option<u16> {
    let admin_addresses: Vec<String> =
        others.iter().filter_map(|other| other.values.get("admin.listen").cloned()).collect();
    let brokers: Vec<String> = others.iter().flat_map(|other| other.nats_url.split(',')).map(nats_server).collect();
    // A port that can be bound may still belong to another instance, which does not listen while it starts or resets.
    // So the ports in their settings are skipped too.
    let first_unused_port = |first: u16, taken: &[String]| {
        let is_unused = |port: &u16| !taken.contains(&format!("127.0.0.1:{port}")) && reserve(*port).is_some();
        candidates(first).find(is_unused).unwrap_or(first)
    };
    if settings.values.get("admin.listen").is_some_and(|listen| listen != "off" && admin_addresses.contains(listen)) {
        settings.set("admin.listen", &format!("127.0.0.1:{}", first_unused_port(ADMIN_PORT + 1, &admin_addresses)));
        settings.fixed.push("admin.listen".to_owned());
    }
    let is_shared = settings.nats_url.split(',').any(|url| brokers.contains(&nats_server(url)));
    if !is_shared {
        return None;
    }
    let port = first_unused_port(NATS_PORT + 1, &brokers);
    let url = format!("nats://127.0.0.1:{port}");
    settings.set("nats.url", &url);
    settings.fixed.push("nats.url".to_owned());
    settings.nats_url = url;
    Some(port)
}

/// Returns whether the status page needs no token: the developer has set none, and only this machine reaches the page.
pub(super) fn opens_admin(config: &Config) -> bool {
    let is_local = |listen: &str| {
        listen.starts_with("localhost:") || listen.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
    };
    config.admin_token.is_none() && config.admin_listen.as_deref().is_some_and(is_local)
}

/// Rejects overrides, from variables or flags, of the settings that `waljet dev` depends on.
pub(super) fn check(config: &Config) -> Result<(), Failure> {
    let slot = &config.relay.source.slot;
    let (what, hint) = if !config.relay.polls() {
        (
            "waljet dev polls, so that it leaves no replication slot behind, but postgres.source is \"wal\"".to_owned(),
            "unset WALJET_POSTGRES__SOURCE",
        )
    } else if slot != CHECKPOINT {
        (
            format!(
                "waljet dev identifies its database by the checkpoint {CHECKPOINT:?}, but postgres.slot is {slot:?}"
            ),
            "unset WALJET_POSTGRES__SLOT, and leave out --slot",
        )
    } else {
        return Ok(());
    };
    Err(Failure::usage([halt(CONFIG_CONFLICT, what).hint(hint)]))
}

/// Rejects `--nats-port` if the port is in use, or if another NATS server is configured.
pub(super) fn check_nats_port(given: &Effective, port: u16) -> Result<(), Failure> {
    let (what, hint) = if given.is_given("nats.url") {
        ("--nats-port starts a NATS server, but nats.url names another one".to_owned(), "remove one of the two")
    } else if reserve(port).is_none() {
        (format!("port {port} of --nats-port is not free"), "specify another port, or omit the flag")
    } else {
        return Ok(());
    };
    Err(Failure::usage([halt(CONFIG_CONFLICT, what).hint(hint)]))
}

fn free_port(first: u16) -> u16 {
    reserve_from(first).0
}

/// Returns the port of a URL of this machine, if no server has it.
fn unused_local_port(url: &str) -> Option<u16> {
    let address = url.strip_prefix("nats://").unwrap_or(url);
    let port = address.strip_prefix("127.0.0.1:").or_else(|| address.strip_prefix("localhost:"))?;
    port.parse().ok().filter(|port| *port != 0 && reserve(*port).is_some())
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    #[test]
    fn a_port_that_a_server_has_is_left_to_it() {
        let server = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = server.local_addr().unwrap().port();
        assert!(free_port(port) > port);
        assert_eq!(unused_local_port(&format!("nats://127.0.0.1:{port}")), None);
        assert_eq!(unused_local_port(&format!("nats://broker.example:{}", free_port(port))), None);
    }

    #[test]
    fn a_second_process_leaves_the_default_ports_to_dispatcher_and_deliverer() {
        let defaults = waljet_config::parsed("[postgres]\nurl = 'postgres://a@b/c'");
        let mut first = Settings::default();
        first.set("admin.listen", defaults.admin_listen.as_deref().unwrap());
        let mut second = Settings { nats_url: "nats://127.0.0.1:1".to_owned(), ..first.clone() };
        avoid_other_instances(&mut second, &[first]);
        let of_parts = [defaults.dispatch.listen, defaults.deliver.listen].map(|listen| listen.unwrap().address);
        let page = &second.values["admin.listen"];
        assert!(!of_parts.contains(page) && Some(page) != defaults.admin_listen.as_ref(), "{page}");
    }

    #[test]
    fn the_page_needs_a_token_if_one_is_set_or_if_other_machines_reach_it() {
        let is_open = |admin: &str| {
            opens_admin(&waljet_config::parsed(&format!("[postgres]\nurl = 'postgres://a@b/c'\n[admin]\n{admin}")))
        };
        assert!(is_open("") && is_open("listen = 'localhost:1'") && is_open("listen = '[::1]:1'"));
        assert!(!is_open("token = '0123456789abcdef'") && !is_open("listen = '0.0.0.0:1'"));
    }
}
