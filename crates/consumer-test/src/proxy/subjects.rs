//! Parses JetStream's acknowledgement subjects and API subjects, so that the test's proxy can tell which message a
//! consumer acknowledges, and which stream it reads.

/// The delivery of a message to a consumer, parsed from the reply subject.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct MessageDelivery {
    /// The stream.
    pub(crate) stream: String,
    /// The name of the JetStream consumer.
    pub(crate) consumer: String,
    /// The message's sequence in the stream.
    pub(crate) sequence: u64,
    /// The acknowledgement subject. Each delivery of the message has a different one.
    pub(crate) subject: String,
}

impl MessageDelivery {
    /// Parses the subject on which a message is acknowledged.
    pub(super) fn parse(subject: &str) -> Option<Self> {
        let words: Vec<&str> = subject.strip_prefix("$JS.ACK.")?.split('.').collect();
        // The tokens are stream, consumer, delivery count, stream sequence, and more. Newer servers put the domain and
        // the account before them, which makes at least 9 tokens.
        let [stream, consumer, _, sequence] = *words.get(if words.len() < 9 { 0..4 } else { 2..6 })? else {
            return None;
        };
        Some(Self {
            stream: stream.to_owned(),
            consumer: consumer.to_owned(),
            sequence: sequence.parse().ok()?,
            subject: subject.to_owned(),
        })
    }
}

/// Returns the stream that a request of the JetStream API reads messages from.
pub(super) fn read_stream(subject: &str) -> Option<&str> {
    let (prefix, request) = subject.split_once(".API.")?;
    let request = if prefix.starts_with("$JS") { request.strip_prefix("CONSUMER.")? } else { return None };
    let rest = ["CREATE.", "DURABLE.CREATE.", "MSG.NEXT."].into_iter().find_map(|verb| request.strip_prefix(verb))?;
    rest.split('.').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delivery_is_read_from_both_forms_of_its_subject() {
        for subject in [
            "$JS.ACK.S.c.1.7.9.1798132375703255537.0",
            "$JS.ACK._.hash.S.c.1.7.9.1798132375703255537.0",
            "$JS.ACK.hub.hash.S.c.1.7.9.1798132375703255537.0.random",
        ] {
            let expected =
                MessageDelivery { stream: "S".into(), consumer: "c".into(), sequence: 7, subject: subject.into() };
            assert_eq!(MessageDelivery::parse(subject), Some(expected));
        }
        for other in ["$JS.ACK.S.c", "$JS.ACK.S.c.1.x.9.1.0", "_INBOX.a.b", "$JS.FC.S.c.x"] {
            assert_eq!(MessageDelivery::parse(other), None, "{other}");
        }
    }

    #[test]
    fn requests_for_messages_name_their_stream() {
        for subject in [
            "$JS.API.CONSUMER.CREATE.S.c.outbox.order.>",
            "$JS.API.CONSUMER.CREATE.S",
            "$JS.API.CONSUMER.DURABLE.CREATE.S.c",
            "$JS.hub.API.CONSUMER.MSG.NEXT.S.c",
        ] {
            assert_eq!(read_stream(subject), Some("S"), "{subject}");
        }
        for subject in ["$JS.API.STREAM.INFO.S", "$JS.API.CONSUMER.INFO.S.c", "outbox.API.CONSUMER.CREATE.S"] {
            assert_eq!(read_stream(subject), None, "{subject}");
        }
    }
}
