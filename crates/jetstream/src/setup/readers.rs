//! Checks the stream settings that waljet's own readers depend on: the dispatcher, which feeds workers, and the
//! deliverer, which sends webhooks.
//!
//! Both treat every missing sequence as a lost event, so the stream must not skip sequences by design.

use futures_util::future::BoxFuture;
use serde_json::Value;
use waljet_fault::{Check, Fault, Hint, counted, shell_word};

use crate::Client;
use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions};

/// Returns a warning for each setting that would stop these readers. They need `consumers` JetStream consumers at once.
pub fn check_for_readers<'a>(
    client: &'a Client,
    nats: &'a NatsOptions,
    stream: &'a str,
    consumers: i64,
) -> BoxFuture<'a, Result<Vec<Check>, Fault>> {
    Box::pin(async move {
        let info = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT).state(stream).await?;
        let warning = |what: String, hint: Hint| Check::warning(format!("stream {stream:?}"), what, hint);
        let mut checks = Vec::new();
        if let Some((why, hint)) = skips_sequences(&info, stream) {
            checks.push(warning(format!("{why}: workers and webhooks treat that as data loss, and stop"), hint.into()));
        }
        if info.config.sources.as_ref().and_then(Value::as_array).is_some_and(|sources| sources.len() > 1) {
            let what = "merges several sources: if NATS loses messages, its consumers stop, and then repeat events";
            let hint =
                "name the sources in dispatch.streams, and give each a consumer of its own, with the option stream";
            checks.push(warning(what.to_owned(), hint.into()));
        }
        let max = info.config.max_consumers;
        if (1..consumers).contains(&max) {
            let hint =
                format!("create the stream with a max_consumers of {consumers} more than your own applications need");
            checks.push(warning(
                format!("allows {}, and the deliverer needs {consumers}", counted(max, "consumer")),
                hint.into(),
            ));
        }
        if !info.is_own() {
            checks.iter_mut().for_each(crate::declared::point_to_declaration);
        }
        Ok(checks)
    })
}

/// Returns why the stream lacks sequences although nothing was lost, and what to do.
fn skips_sequences(info: &StreamInfo, stream: &str) -> Option<(String, String)> {
    let config = &info.config;
    if config.mirror.as_ref().is_some_and(has_filter) {
        let why = "mirrors only some subjects, and leaves out the sequences of the others";
        return Some((why.to_owned(), "use a mirror without a filter, or a stream with a filtered source".to_owned()));
    }
    if info.removes_consumed() {
        let why = format!("has the retention {}, which removes messages that others have read", config.retention);
        return Some((why, "use a stream with the retention limits".to_owned()));
    }
    let refuses_instead = config.discard_new_per_subject && config.discard == "new";
    (config.max_msgs_per_subject > 0 && !refuses_instead).then(|| {
        let why = format!("keeps only {} of each subject", counted(config.max_msgs_per_subject, "message"));
        (why, format!("nats stream edit {} --max-msgs-per-subject=-1", shell_word(stream)))
    })
}

fn has_filter(mirror: &Value) -> bool {
    let selects = |filter: &Value| filter.as_str().is_some_and(|filter| !matches!(filter, "" | ">"));
    let mut transforms = mirror["subject_transforms"].as_array().into_iter().flatten();
    selects(&mirror["filter_subject"]) || transforms.any(|transform| selects(&transform["src"]))
}
