//! Checks whether the user may publish, with a message that reaches no stream and no subscriber.

use std::time::Duration;

use waljet_fault::{Check, Fault};

use crate::connect::raw_connection;
use crate::connect::raw_connection::OutgoingMessage;
use crate::connect::version::{Version, version};
use crate::options::NatsOptions;
use crate::subject;

/// The name of the check.
const CHECK_NAME: &str = "permission to publish";
/// The first version that supports message tracing without delivery (`Nats-Trace-Only`).
const TRACES_SINCE: Version = (2, 11, 0);
/// Only servers may use reply subjects with this prefix.
const RESERVED_REPLY: &str = "_R_.waljet-check";
/// No stream has this name, so even a server that delivered the probe would not store it.
const WRONG_STREAM_HEADER: &str = "Nats-Expected-Stream: waljet-check-no-such-stream\r\n";
/// How long a probe may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Checks that the user may publish to `space`, the subjects of the events.
pub(crate) async fn check(server_version: &str, nats: &NatsOptions, space: &str) -> Check {
    match probe(server_version, nats, space).await {
        Ok(()) if nats.api_prefix.is_some() => {
            Check::good(CHECK_NAME, format!("{space} (only the first event shows whether the account imports it)"))
        }
        Ok(()) => Check::good(CHECK_NAME, format!("{space} (probed with {})", subject::probe(space))),
        Err(fault) => Check::fault(CHECK_NAME, fault),
    }
}

/// Publishes the probe. If the server rejects it, its error comes before its response to a ping.
async fn probe(server_version: &str, nats: &NatsOptions, space: &str) -> Result<(), Fault> {
    let subject = subject::probe(space);
    let mut raw_connection = raw_connection::open(nats, &[]).await?;
    // Try a trace-only message first, because it leaves no error in the server's log. A violation is inconclusive,
    // because the user may only lack the permission to trace.
    if version(server_version) >= Some(TRACES_SINCE) {
        let inbox = format!("{}.waljet-check", nats.inbox_prefix.as_deref().unwrap_or("_INBOX"));
        let added = format!("Nats-Trace-Dest: {inbox}\r\nNats-Trace-Only: true\r\n");
        raw_connection.publish(&OutgoingMessage {
            subject: &subject,
            reply: (&inbox, ""),
            added: &added,
            ..OutgoingMessage::default()
        });
        if raw_connection.round_trip(PROBE_TIMEOUT).await?.is_none() {
            return Ok(());
        }
    }
    // The server always rejects this message for its reserved reply subject, but it checks the subject first. So a
    // violation that names the reply subject means that the user may publish.
    raw_connection.publish(&OutgoingMessage {
        subject: &subject,
        reply: (RESERVED_REPLY, ""),
        added: WRONG_STREAM_HEADER,
        ..OutgoingMessage::default()
    });
    match raw_connection.round_trip(PROBE_TIMEOUT).await? {
        Some(violation) if violation.subject != RESERVED_REPLY => Err(violation.fault(space)),
        _ => Ok(()),
    }
}
