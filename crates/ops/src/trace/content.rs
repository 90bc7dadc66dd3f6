//! Reads the headers and payload of the event that `waljet trace` has found, and redacts sensitive values.

use std::collections::BTreeMap;

use serde::Serialize;
use waljet_config::Config;
use waljet_event::headers;
use waljet_fault::Fault;
use waljet_job::units::human_bytes;
use waljet_relay::dead_letters::RelayDeadLetters;
use waljet_stream::reader::Detail;

use super::search::{Results, open_other_stream, open_stream};
use crate::{ExactJson, Redaction};

/// The largest payload that is shown. The limit protects the process, which may also be relaying events.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;

/// What an event carries.
#[derive(Debug, Serialize)]
pub struct Content {
    /// The headers of its message, decoded; `None` without a message.
    headers: Option<BTreeMap<String, String>>,
    /// `None` if it is empty, or not kept anywhere.
    payload: Option<ExactJson>,
}

/// Reads the content of the event with the wanted id: from its message, or else from its dead letter or its row.
pub(super) async fn read(config: &Config, results: &Results) -> Result<Option<Content>, Fault> {
    let (redaction, Some(finding)) = (Redaction::of(config), results.finding()) else { return Ok(None) };
    let payload = if let Some(stored) = finding.stored() {
        let stream = match &finding.other_stream {
            Some(name) => open_other_stream(config, name).await?,
            None => open_stream(config).await?,
        };
        stream.message(stored.position.sequence, Detail::Whole).await?.map(|message| message.payload)
    } else if let Some(letter) = finding.letter().filter(|letter| letter.is_open()) {
        RelayDeadLetters::new(&config.relay).payload(letter.letter).await?
    } else if let Some((outbox, row)) = results.outbox.as_ref().zip(finding.row.as_ref()) {
        outbox.payload(row, MAX_PAYLOAD_BYTES + 1).await?.map(Into::into)
    } else {
        None
    };
    let payload = payload.filter(|payload| !payload.is_empty()).map(|payload| match payload.len() {
        ..=MAX_PAYLOAD_BYTES => redaction.payload(&payload),
        _ => ExactJson::Text(format!(
            "more than {}, which is too large to be shown",
            human_bytes(MAX_PAYLOAD_BYTES as u64)
        )),
    });
    let shown = |(name, value): (&str, &str)| (name.to_owned(), redaction.header(name, &headers::decoded(value)));
    let headers = finding.stored().map(|stored| stored.event.sent_headers().rev().map(shown).collect());
    Ok(Some(Content { headers, payload }))
}
