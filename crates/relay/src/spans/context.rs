//! Parses the W3C trace context that a producer attaches to an event in the `traceparent` header.
//!
//! ```text
//! 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01
//! version  trace id                   span id          flags: 01 sampled, 02 the trace id is random
//! ```
//!
//! (W3C Trace Context, "traceparent header". Later versions may append fields after another dash.)

/// The length in bytes of the four fields that all versions have.
const COMMON_LENGTH: usize = 55;

/// The flag of a span that is recorded.
const SAMPLED: u8 = 1;

/// A position in a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TraceContext {
    /// The trace.
    pub(super) trace_id: [u8; 16],
    /// The span that the event was written in.
    pub(super) span_id: [u8; 8],
    /// The trace flags.
    pub(super) flags: u8,
}

impl TraceContext {
    /// Parses the value of the header. An invalid value counts as missing.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (common, rest) = text.trim().as_bytes().split_at_checked(COMMON_LENGTH)?;
        let mut fields = common.split(|byte| *byte == b'-');
        let [version] = hex(fields.next()?)?;
        let (trace_id, span_id) = (hex(fields.next()?)?, hex(fields.next()?)?);
        let [flags] = hex(fields.next()?)?;
        // Version 0 ends after the flags. Later versions may continue after a dash.
        let has_valid_end = rest.is_empty() || version > 0 && rest.starts_with(b"-");
        let context = Self { trace_id, span_id, flags };
        (has_valid_end && version != 0xff && trace_id != [0; 16] && span_id != [0; 8]).then_some(context)
    }

    /// Returns whether the trace is recorded.
    pub(super) fn is_sampled(&self) -> bool {
        self.flags & SAMPLED != 0
    }
}

/// Decodes exactly `N` bytes from lower-case hexadecimal digits.
fn hex<const N: usize>(digits: &[u8]) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        _ => None,
    };
    if digits.len() != 2 * N {
        return None;
    }
    for (byte, pair) in bytes.iter_mut().zip(digits.chunks(2)) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    Some(bytes)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7";

    #[test]
    fn a_context_is_read_with_what_later_versions_append() {
        let context = TraceContext::parse(&format!("00-{TRACE}-01")).unwrap();
        assert_eq!((context.trace_id[0], context.trace_id[15]), (0x4b, 0x36));
        assert_eq!(context.span_id, [0x00, 0xf0, 0x67, 0xaa, 0x0b, 0xa9, 0x02, 0xb7]);
        assert!(context.is_sampled());
        assert!(!TraceContext::parse(&format!("00-{TRACE}-02")).unwrap().is_sampled());
        assert!(TraceContext::parse(&format!("cc-{TRACE}-01-what-the-future-brings")).is_some());
    }

    #[test]
    fn what_is_no_context_counts_as_none() {
        let zeros = "00000000000000000000000000000000";
        for text in [
            "",
            "00",
            &format!("ff-{TRACE}-01"),
            &format!("00-{TRACE}-01-x"),
            &format!("00-{TRACE}-0g"),
            &format!("01-{TRACE}-01x"),
            &format!("00-{}-01", TRACE.to_uppercase()),
            &format!("00-{zeros}-00f067aa0ba902b7-01"),
            &format!("00-4bf92f3577b34da6a3ce929d0e0e4736-{}-01", &zeros[..16]),
            &format!("00-{}-01", "é".repeat(24)),
        ] {
            assert_eq!(TraceContext::parse(text), None, "{text}");
        }
    }
}
