//! Validates the webhook settings in `[deliver]` and `[[targets]]`, and builds the deliverer's options from them.
//!
//! The *deliverer* sends events as webhooks to *targets* (HTTP endpoints). A target is either configured in
//! `[[targets]]`, or is a row of the table `waljet.target`. Rows are less trusted, so they get less network access.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use waljet_deliver::{
    ATTEMPTS_AGE, AfterDeadLetter, BodyForm, ConfiguredTarget, DelivererOptions, DeliveryLimits, IpNet, KeySource,
    NetworkAccess, Ordering, Signature, TargetOptions, check_proxy, check_url,
};
use waljet_event::check_pattern;
use waljet_fault::Fault;
use waljet_job::halt;

use super::origin::ValueOrigin;
use super::resolve::Effective;
use super::token::Token;
use super::value::{ConfigValue, network};
use super::values::Listen;
use crate::error::CONFIG_MISSING;

const TARGETS: &str = "targets";

/// The settings of `waljet deliver`.
#[derive(Clone, Debug)]
pub struct Deliver {
    /// The options passed to the deliverer.
    pub options: DelivererOptions,
    /// `deliver.listen`; `None` if it is off.
    pub listen: Option<Listen>,
    /// `deliver.token`. Without it, the `/targets` HTTP routes are disabled.
    pub token: Option<Token>,
    /// The files from which secret settings of targets were read.
    pub secret_files: Vec<PathBuf>,
}

impl Deliver {
    /// Returns whether this installation has webhooks.
    pub fn is_used(&self) -> bool {
        self.options.master_key.is_some() || !self.options.targets.is_empty()
    }
}

/// Returns the errors in `[deliver]` and in combinations of each target's keys.
pub(super) fn check(values: &Effective) -> Vec<Fault> {
    let mut faults = Vec::new();
    let mut names = HashSet::new();
    let proxy_fault = |path: &str| Some(values.invalid_value(path, check_proxy(&values.exposed(path)?).err()?));
    faults.extend(proxy_fault("deliver.proxy"));
    if values.is_set("deliver.master_key") && values.is_set("deliver.master_key_file") {
        faults.push(values.conflict("deliver.master_key", "deliver.master_key_file"));
    }
    for number in 0..values.count(TARGETS) {
        let path = |key: &str| format!("{TARGETS}.{number}.{key}");
        let is_missing = |key: &&str| !values.is_set(&path(key)) && !values.misspelt.contains(&path(key));
        // A target's URL is a secret, so it is missing from settings that were loaded from the database.
        let is_from_database = values.entry(&path("name")).is_some_and(|name| name.origin == ValueOrigin::Database);
        for key in ["name", "url"].into_iter().filter(|key| is_missing(key) && !is_from_database) {
            let fault = halt(CONFIG_MISSING, format!("{} is not set", path(key)));
            faults.push(fault.hint("each of [[targets]] needs a name and a url to define a webhook target"));
        }
        if let Some(name) = values.text_if(&path("name"))
            && (!names.insert(name.clone()) || name.contains(char::is_control))
        {
            let what = format!("expected a printable name that no other target has, found {name:?}");
            faults.push(values.invalid_value(&path("name"), &what));
        }
        for pattern in values.list(&path("events")) {
            if let Err(why) = check_pattern(&pattern) {
                faults.push(values.invalid_pattern(&path("events"), &pattern, why));
            }
        }
        let access = target_access(values, &path);
        if let Some(url) = values.exposed(&path("url"))
            && let Err(expected) = check_url(&url, &access)
        {
            faults.push(values.invalid_value(&path("url"), expected));
        }
        faults.extend(proxy_fault(&path("proxy")));
        for (set, missing) in [("cert", "key"), ("key", "cert")] {
            if values.is_set(&path(set)) && is_missing(&missing) {
                faults.push(values.conflict_because(&path(set), &format!("{} must also be set", path(missing))));
            }
        }
    }
    faults
}

/// Builds the deliverer's settings from validated values.
pub(super) fn build(values: &Effective) -> Deliver {
    // After a dead letter, later events of its aggregate are either sent (`pass`) or wait (`park`). The third setting,
    // `halt`, is treated as `park`, because it would let one customer stop deliveries to all others.
    let passes = values.is("dead_letter.order", "pass");
    let options = DelivererOptions {
        master_key: (values.exposed("deliver.master_key").map(KeySource::Value))
            .or_else(|| values.path("deliver.master_key_file").map(KeySource::File)),
        access: row_access(values),
        max_concurrency: values.number("deliver.max_concurrency") as u32,
        max_rate: values.text_if("deliver.max_rate").and_then(|rate| rate.parse().ok()),
        replays: values.list("deliver.replays"),
        limits: DeliveryLimits {
            requests: values.size("deliver.max_requests"),
            first_pause: values.duration("deliver.retry_initial"),
            longest_pause: values.duration("deliver.retry_max"),
            retry_for: values.duration("deliver.retry_for"),
            longest_outage: values.duration("deliver.max_outage"),
            after_dead_letter: if passes { AfterDeadLetter::Pass } else { AfterDeadLetter::Park },
            failed_events: values.size("dead_letter.max_events"),
            ..DeliveryLimits::default()
        },
        keep_discarded: values.duration("dead_letter.keep"),
        keep_attempts: values.has_own_nats.then(|| keep_attempts(values)),
        keep_events: values.bool("retention.stream").then(|| values.duration("retention.keep")),
        log_successes: values.bool("deliver.log_successes"),
        targets: (0..values.count(TARGETS)).map(|number| target(values, number)).collect(),
    };
    let target_entries =
        values.entries.iter().filter(|entry| entry.path.starts_with(TARGETS) || entry.path == "deliver.proxy");
    let secret_files = target_entries.filter_map(|entry| values.file(&entry.path)).collect();
    Deliver { options, listen: values.listen("deliver.listen"), token: values.token("deliver.token"), secret_files }
}

/// Returns how long delivery attempts are kept. A response may quote its event, so it must not outlive the event.
fn keep_attempts(values: &Effective) -> Duration {
    if values.is("retention.mode", "off") { ATTEMPTS_AGE } else { values.duration("retention.keep").min(ATTEMPTS_AGE) }
}

fn target(values: &Effective, number: usize) -> ConfiguredTarget {
    let path = |key: &str| format!("{TARGETS}.{number}.{key}");
    let is = |key, word| values.is(&path(key), word);
    let options = TargetOptions {
        url: values.exposed(&path("url")),
        events: values.list(&path("events")),
        // These targets are the operator's own.
        private_types: true,
        tenant_id: values.text_if(&path("tenant_id")),
        all_tenants: true,
        schema_versions: numbers(values, &path("schema_versions")),
        final_statuses: numbers(values, &path("final_statuses")),
        order: if is("order", "none") { Ordering::None } else { Ordering::Aggregate },
        rate: values.text_if(&path("rate")).and_then(|rate| rate.parse().ok()),
        concurrency: values.number(&path("concurrency")) as u32,
        body: if is("body", "raw") { BodyForm::Raw } else { BodyForm::Envelope },
        signature: if is("signature", "ed25519") { Signature::Ed25519 } else { Signature::Hmac },
    };
    ConfiguredTarget { name: values.text(&path("name")), options, access: target_access(values, &path) }
}

/// Returns the network permissions of the targets that are rows of `waljet.target`.
fn row_access(values: &Effective) -> NetworkAccess {
    NetworkAccess {
        allow_networks: networks(values, "deliver.allow_networks"),
        allow_http: values.bool("deliver.allow_http"),
        timeout: values.duration("deliver.timeout"),
        authorities: values.path("deliver.ca"),
        proxy: values.exposed("deliver.proxy"),
        ..NetworkAccess::default()
    }
}

/// Returns the network permissions of a target in `[[targets]]`, which include those of targets in the database table.
fn target_access(values: &Effective, path: &dyn Fn(&str) -> String) -> NetworkAccess {
    let base_access = row_access(values);
    NetworkAccess {
        allow_networks: [base_access.allow_networks, networks(values, &path("allow_networks"))].concat(),
        allow_http: base_access.allow_http || values.bool(&path("allow_http")),
        allow_low_ports: true,
        timeout: values.duration_if(&path("timeout")).unwrap_or(base_access.timeout),
        authorities: values.path(&path("ca")).or(base_access.authorities),
        identity: values.path(&path("cert")).zip(values.path(&path("key"))),
        proxy: values.exposed(&path("proxy")).or(base_access.proxy),
        trusts_proxy: values.is_set(&path("proxy")),
        title_case_headers: values.bool(&path("title_case_headers")),
        headers: if let Some(ConfigValue::Headers(headers)) = values.value(&path("headers")) {
            headers.clone()
        } else {
            Vec::new()
        },
    }
}

/// Returns the numbers of a list, or `None` if the key is unset.
fn numbers<T: std::str::FromStr>(values: &Effective, path: &str) -> Option<Vec<T>> {
    let numbers: Vec<T> = values.list(path).iter().filter_map(|text| text.parse().ok()).collect();
    (!numbers.is_empty()).then_some(numbers)
}

fn networks(values: &Effective, path: &str) -> Vec<IpNet> {
    values.list(path).iter().filter_map(|text| network(text)).collect()
}

#[cfg(test)]
mod tests {
    use waljet_deliver::HeaderSource;

    use super::*;
    use crate::{file, parsed, resolve, show};

    const FILE: &str = r#"
        postgres.url = "postgres://u@localhost/d"
        deliver = { master_key_file = "key", allow_networks = [] }
        [[targets]]
        name = "billing"
        url = "http://billing.internal:8080/s3cret"
        rate = "300/s"
        allow_networks = ["10.0.0.0/8", "::1"]
        allow_http = true
        headers = { Authorization = { file = "token" }, X-Key = "s3cret" }
    "#;

    /// Returns the output of `config show`, and the error messages.
    fn read(text: &str) -> (String, Vec<String>) {
        let mut faults = Vec::new();
        let effective = resolve::resolve(
            &file::read("w.toml", text).unwrap(),
            &|_| Ok("https://a.example".to_owned()),
            &mut faults,
        );
        (show(&effective), faults.into_iter().chain(check(&effective)).map(|fault| fault.message).collect())
    }

    #[test]
    fn only_the_target_gets_its_permissions_and_its_secrets_are_not_printed() {
        let options = parsed(FILE).deliver.options;
        let access = &options.targets[0].access;
        assert_eq!((access.allow_networks.len(), access.allow_http), (2, true));
        assert_eq!((options.access.allow_networks.len(), options.access.allow_http), (0, false));
        assert_eq!(access.headers[0].1, HeaderSource::File("token".into()));
        assert!(!format!("{}{options:?}", read(FILE).0).contains("s3cret"));
        assert_eq!(read(&FILE.replace(" url =", " url_file =")).1, [""; 0]);
    }

    #[test]
    fn the_proxy_of_all_targets_does_not_turn_the_address_filter_off() {
        let file = FILE.replace("allow_networks = []", "proxy = 'http://u:s3cret@all.internal:3128'");
        // Whether the access uses the shared proxy, and whether it trusts its proxy to check addresses.
        let route =
            |access: &NetworkAccess| (access.proxy.clone().unwrap().contains("all.internal"), access.trusts_proxy);
        let shared = parsed(&file).deliver.options;
        let own = parsed(&format!("{file}proxy = 'http://own.internal'")).deliver.options;
        let routes = [&shared.access, &shared.targets[0].access, &own.targets[0].access].map(route);
        assert_eq!(routes, [(true, false), (true, false), (false, true)]);
        let (shown, faults) = read(&file.replace("http://u", "socks5://u"));
        assert!(faults.len() == 1 && faults[0].starts_with("deliver.proxy "), "{faults:?}");
        assert!(!format!("{shown}{faults:?}").contains("s3cret"));
    }

    #[test]
    fn a_refused_header_is_named() {
        let (_, faults) = read(&FILE.replace("X-Key", "Webhook-Id"));
        assert!(faults.len() == 1 && faults[0].contains("header \"Webhook-Id\""), "{faults:?}");
    }

    #[test]
    fn each_mistake_gives_one_message_that_names_its_key() {
        // Each case replaces a text in `FILE`, and names the key that the error must be about.
        for (right, wrong, key) in [
            ("allow_http = true", "", "url"),
            ("name =", "nme =", "nme"),
            ("300/s", "fast", "rate"),
            ("/8", "/33", "allow_networks"),
            ("X-Key", "Content-Length", "headers"),
            ("{ file", "{ path", "headers"),
            ("rate =", "events = ['order.>']\nrate =", "events"),
            ("rate =", "cert =", "cert"),
            ("rate =", "proxy =", "proxy"),
        ] {
            let (_, faults) = read(&FILE.replace(right, wrong));
            assert!(
                matches!(&*faults, [one] if one.starts_with(&format!("targets.0.{key} ")) && !one.contains("s3cret")),
                "{faults:?}"
            );
        }
    }
}
