//! Generates the least-privilege NATS permissions for a service's users.
//!
//! Several services can share an account, so each subject is limited to the service's own stream or keys where NATS
//! allows that. No permission deletes a stream or changes its settings. Only retention and a refill (the rebuild of a
//! stream that has lost events) remove messages, from the service's own stream.

use serde::ser::{Serialize, SerializeStruct, Serializer};
use waljet_config::Config;
use waljet_deliver::{ATTEMPTS_PREFIX, ATTEMPTS_STREAM};
use waljet_jetstream::{CHECKPOINT_BUCKET, DEAD_LETTER_BUCKET};
use waljet_relay::{CheckpointStore, DeadLetterStore};

use crate::OperationOutcome;

/// The prefix of inboxes that all clients of NATS use by default.
pub const DEFAULT_INBOX: &str = "_INBOX";

/// The subjects on which workers request tasks. The remaining tokens are stored only in the consumer's database.
const WORK: &str = "_WALJET_WORK.>";

/// The prefix of the JetStream API, as the server that has JetStream sees it.
const LOCAL_API: &str = "$JS.API";

/// The subjects that one user needs.
#[derive(Debug, Default)]
pub struct Permissions {
    publish: Vec<Group>,
    subscribe: Vec<Group>,
}

/// Subjects with one purpose.
#[derive(Debug)]
struct Group {
    purpose: &'static str,
    subjects: Vec<String>,
}

/// Returns what a worker needs whose inbox has this prefix.
pub fn of_worker(inbox: &str) -> OperationOutcome<Permissions> {
    let mut all = Permissions::default();
    add(&mut all.publish, "ask for tasks", [WORK.to_owned()]);
    add(&mut all.subscribe, "receive tasks", [format!("{inbox}.>")]);
    OperationOutcome::of(all).remarks(shared_inbox(&[inbox]))
}

/// Returns what `waljet run --with dispatch,deliver`, `waljet init` and the commands of an operator need.
pub fn of_process(config: &Config, worker_inbox: &str) -> OperationOutcome<Permissions> {
    let (relay, api) = (&config.relay, Api::new(config));
    let (stream, inbox) = (&relay.stream.stream, relay.nats.inbox_prefix.as_deref().unwrap_or(DEFAULT_INBOX));
    let mut all = Permissions::default();
    let publish = &mut all.publish;

    add(publish, "publish events", relay.stream.subject_space.filters().to_vec());
    add(publish, "check the account", api.requests(&["INFO", "STREAM.NAMES"], ""));
    add(publish, "create the stream", api.requests(&["STREAM.CREATE.{}"], stream));
    add(publish, "read the stream", api.requests(&READ, stream));
    if relay.why_no_journal().is_none() {
        add(publish, "refill the stream", api.requests(&["STREAM.PURGE.{}", "STREAM.MSG.DELETE.{}"], stream));
    }
    add(publish, "record, restore and move its durable consumers", api.requests(&DURABLE_CONSUMERS, stream));
    for other in &config.dispatch.options.streams {
        add(publish, "read a stream of dispatch.streams", api.requests(&READ, other));
    }
    // All relays of an account share the buckets. The keys of each begin with its stream.
    let bucket = |name: &str, requests: &[&str]| {
        [vec![format!("$KV.{name}.{stream}.>")], api.requests(requests, &format!("KV_{name}"))].concat()
    };
    if relay.checkpoint.store == CheckpointStore::Nats {
        add(publish, "keep the checkpoint", bucket(CHECKPOINT_BUCKET, &STORE));
    }
    if relay.dead_letter_store == DeadLetterStore::Nats {
        add(
            publish,
            "keep dead letters",
            bucket(DEAD_LETTER_BUCKET, &[&STORE[..], &READ, &["STREAM.PURGE.{}"]].concat()),
        );
    }
    if config.deliver.is_used() {
        let requests = api.requests(&[&STORE[..], &["STREAM.UPDATE.{}"]].concat(), ATTEMPTS_STREAM);
        add(publish, "log the attempts of webhooks", [vec![format!("{ATTEMPTS_PREFIX}.>")], requests].concat());
    }
    add(publish, "send tasks to workers", [format!("{worker_inbox}.>")]);
    add(publish, "test its own connection", [format!("{inbox}.>")]);

    add(&mut all.subscribe, "receive replies and events", [format!("{inbox}.>")]);
    add(&mut all.subscribe, "receive the requests of workers", [WORK.to_owned()]);
    OperationOutcome::of(all).remarks(shared_inbox(&[inbox, worker_inbox]))
}

// Requests of the JetStream API, in which `{}` stands for a stream.

/// For reading a stream. A reader creates short-lived consumers whose names the server chooses, hence the wildcards.
const READ: [&str; 5] =
    ["STREAM.INFO.{}", "STREAM.MSG.GET.{}", "CONSUMER.CREATE.{}", "CONSUMER.MSG.NEXT.{}.*", "CONSUMER.DELETE.{}.*"];
/// For the status, the cleanup, and for `waljet seek --consumer`.
const DURABLE_CONSUMERS: [&str; 5] = [
    "CONSUMER.LIST.{}",
    "CONSUMER.NAMES.{}",
    "CONSUMER.INFO.{}.*",
    "CONSUMER.DURABLE.CREATE.{}.*",
    "CONSUMER.RESET.{}.*",
];
/// For a stream that is created if it is missing, and read by subject.
const STORE: [&str; 3] = ["STREAM.CREATE.{}", "STREAM.INFO.{}", "STREAM.MSG.GET.{}"];

/// The prefixes under which a server may see the requests of the JetStream API.
struct Api(Vec<String>);

impl Api {
    /// Lists both prefixes if a JetStream domain is configured: a server inside the domain strips it before it checks
    /// permissions, and a server outside does not.
    fn new(config: &Config) -> Self {
        let prefix = config.relay.nats.js_prefix();
        let has_domain = matches!(prefix.split('.').collect::<Vec<_>>()[..], ["$JS", _, "API"]);
        Self([prefix].into_iter().chain(has_domain.then(|| LOCAL_API.to_owned())).collect())
    }

    fn requests(&self, requests: &[&str], stream: &str) -> Vec<String> {
        let subjects = self.0.iter().flat_map(|prefix| requests.iter().map(move |request| (prefix, request)));
        subjects.map(|(prefix, request)| format!("{prefix}.{}", request.replace("{}", stream))).collect()
    }
}

/// Adds the subjects that no group has yet.
fn add(groups: &mut Vec<Group>, purpose: &'static str, wanted: impl IntoIterator<Item = String>) {
    let mut subjects = Vec::new();
    for subject in wanted {
        if !subjects.contains(&subject) && !groups.iter().any(|group| group.subjects.contains(&subject)) {
            subjects.push(subject);
        }
    }
    groups.extend((!subjects.is_empty()).then_some(Group { purpose, subjects }));
}

/// Returns a remark if one of the prefixes is the one that every client has by default.
fn shared_inbox(prefixes: &[&str]) -> Option<&'static str> {
    prefixes.contains(&DEFAULT_INBOX).then_some(
        "any user that may subscribe to _INBOX.> can read the events that other users receive; to keep services apart, \
         give each process its own nats.inbox_prefix, and its workers another prefix, specified with --worker-inbox",
    )
}

impl Permissions {
    /// Formats the permissions as the `permissions` block of a user in the nats-server configuration.
    #[must_use]
    pub fn server_configuration(&self) -> String {
        let mut text = "permissions: {\n".to_owned();
        for (name, groups) in [("publish", &self.publish), ("subscribe", &self.subscribe)] {
            text.push_str(&format!("  {name}: {{\n    allow: [\n"));
            for Group { purpose, subjects } in groups {
                text.push_str(&format!("      # {purpose}\n"));
                for subject in subjects {
                    text.push_str(&format!("      \"{}\",\n", subject.replace('\\', "\\\\").replace('"', "\\\"")));
                }
            }
            text.push_str("    ]\n  }\n");
        }
        text + "}\n"
    }
}

impl Serialize for Permissions {
    /// Writes two lists of subjects.
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut lists = serializer.serialize_struct("Permissions", 2)?;
        for (name, groups) in [("publish", &self.publish), ("subscribe", &self.subscribe)] {
            lists.serialize_field(name, &groups.iter().flat_map(|group| &group.subjects).collect::<Vec<_>>())?;
        }
        lists.end()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use waljet_event::filter::covers;

    use super::*;

    fn process(settings: &str) -> Permissions {
        of_process(&waljet_config::parsed(&format!("postgres.url = 'postgres://a@b/c'\n{settings}")), "_WORKERS").report
    }

    fn may_publish(permissions: &Permissions, subject: &str) -> bool {
        permissions.publish.iter().flat_map(|group| &group.subjects).any(|allowed| covers(allowed, subject))
    }

    #[test]
    fn a_process_can_change_neither_the_events_nor_the_keys_of_another_service() {
        let all = process(
            "dispatch.streams = ['SHIPPING']\ncheckpoint.store = 'nats'\ndead_letter.store = 'nats'\n\
             deliver.master_key_file = 'key'\nnats.inbox_prefix = '_SHOP'",
        );
        for allowed in ["$JS.API.CONSUMER.CREATE.SHIPPING", "$KV.waljet.OUTBOX.waljet", "_WORKERS.a"] {
            assert!(may_publish(&all, allowed), "{allowed}");
        }
        for stream in ["OUTBOX", "SHIPPING", "KV_waljet", "WALJET_ATTEMPTS"] {
            for verb in ["DELETE", "PURGE", "MSG.DELETE"] {
                assert!(!may_publish(&all, &format!("$JS.API.STREAM.{verb}.{stream}")), "{verb} {stream}");
            }
        }
        let of_others = [
            "shipping.parcel.sent",
            "_INBOX.a",
            "$KV.waljet.SHIPPING.waljet",
            "$KV.waljet_dead_letters.SHIPPING.waljet.1.letter",
            "$JS.API.STREAM.UPDATE.SHIPPING",
            "$JS.API.CONSUMER.RESET.SHIPPING.billing",
            "$JS.API.STREAM.MSG.GET.PAYMENTS",
        ];
        assert_eq!(of_others.into_iter().find(|subject| may_publish(&all, subject)), None);
    }

    #[test]
    fn a_process_may_remove_messages_of_its_own_stream_only_if_it_has_a_journal() {
        for verb in ["PURGE", "MSG.DELETE"] {
            let may = |settings, stream| may_publish(&process(settings), &format!("$JS.API.STREAM.{verb}.{stream}"));
            assert!(may("", "OUTBOX") && !may("checkpoint.journal = false", "OUTBOX"), "{verb}");
            assert!(may("publisher.mode = 'lanes'", "OUTBOX"), "{verb}");
            assert!(!may("dispatch.streams = ['SHIPPING']", "SHIPPING"), "{verb}");
        }
    }

    #[test]
    fn a_domain_needs_both_prefixes_and_an_imported_api_only_its_own() {
        let prefixes = |settings: &str| {
            let all = process(settings);
            ["$JS.API", "$JS.hub.API", "JS.shop"]
                .map(|prefix| may_publish(&all, &format!("{prefix}.STREAM.INFO.OUTBOX")))
        };
        assert_eq!(prefixes(""), [true, false, false]);
        assert_eq!(prefixes("nats.domain = 'hub'"), [true, true, false]);
        assert_eq!(prefixes("nats.api_prefix = '$JS.hub.API'"), [true, true, false]);
        assert_eq!(prefixes("nats.api_prefix = 'JS.shop'"), [false, false, true]);
    }

    #[test]
    fn a_name_cannot_end_its_quotes() {
        assert!(process("nats.stream = 'a\"]{}'").server_configuration().contains(r#""$JS.API.STREAM.INFO.a\"]{}","#));
    }
}
