//! The headers of a message, kept in their wire format so that sending them needs no further work.
//!
//! A value that is not *plain* (safe to send unchanged) is sent as an RFC 2047 *encoded word*. Its original is kept
//! next to the lines, so that reading a header needs no decoding.

mod stamp;

use bytestring::ByteString;
use waljet_event::headers::{encoded, is_plain, is_word};

pub(crate) use self::stamp::Stamp;

/// The headers of a message: `Name: value\r\n` each, which is the form of NATS and HTTP.
///
/// They are written once, when the event is received, and sent unchanged. The sink adds the line before them and the
/// empty line after them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers {
    lines: ByteString,
    /// The original values of the headers that are sent as RFC 2047 [encoded words](encoded), in order. Few messages
    /// have one.
    values: Box<[String]>,
}

impl Headers {
    /// Returns the lines.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.lines
    }

    /// Returns names and values, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut values = self.values.iter();
        let headers = self.lines.split_terminator("\r\n").filter_map(|line| line.split_once(": "));
        headers.map(move |(name, sent)| {
            let value = if is_word(sent) { values.next() } else { None };
            (name, value.map_or(sent, String::as_str))
        })
    }

    /// Returns the value of the first header of this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    /// Adds a header at the end. Its value must be [plain](is_plain).
    pub(crate) fn with(self, name: &str, value: &str) -> Self {
        Self { lines: [&self.lines, name, ": ", value, "\r\n"].concat().into(), ..self }
    }

    /// Returns new headers: those in `first`, and then the existing ones under the names that `rename` returns. `None`
    /// leaves one out. The lines are copied as they are, which is much faster than writing them anew.
    pub(crate) fn rewritten(&self, first: &[(&str, &str)], rename: impl Fn(&str) -> Option<&str>) -> Self {
        let added: usize = first.iter().map(|(name, value)| name.len() + value.len() + 4).sum();
        let (mut text, mut values) = (String::with_capacity(self.lines.len() + added), Values::default());
        first.iter().for_each(|(name, value)| values.line(&mut text, name, value));
        let mut count = first.len();
        let mut originals = self.values.iter();
        for (name, rest) in self.lines.split_inclusive('\n').filter_map(|line| line.split_once(':')) {
            // Each encoded line has the next of the original values. Consume it even if the line is left out.
            let value = if originals.len() > 0 && is_word(rest.trim_ascii()) { originals.next() } else { None };
            if let Some(name) = rename(name) {
                text.extend([name, ":", rest]);
                values.0.extend(value.cloned());
                count += 1;
            }
        }
        Self::written(text.into(), count, values).unwrap_or_default()
    }

    /// Creates headers from lines that were written with [`line`] and [`Values`]; `count` is their number.
    ///
    /// Returns `None` if a value contains a line break, which would allow header injection. Names and values were
    /// checked before, but this second check costs almost nothing.
    pub(crate) fn written(lines: ByteString, count: usize, values: Values) -> Option<Self> {
        (count_line_ends(lines.as_bytes()) == 2 * count).then(|| Self { lines, values: values.0.into() })
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for Headers {
    /// Writes headers. If one contains a line break, the result is empty.
    fn from_iter<T: IntoIterator<Item = (&'a str, &'a str)>>(headers: T) -> Self {
        let (mut text, mut count, mut values) = (String::new(), 0, Values::default());
        for (name, value) in headers {
            // Check this here, because encoding the value would hide the line break from `written`.
            if value.contains(['\r', '\n']) {
                return Self::default();
            }
            values.line(&mut text, name, value);
            count += 1;
        }
        Self::written(text.into(), count, values).unwrap_or_default()
    }
}

/// Counts the characters that end a line. It works in chunks whose count fits into a byte, so that the loop is
/// vectorized.
fn count_line_ends(text: &[u8]) -> usize {
    let count_in_piece =
        |piece: &[u8]| piece.iter().fold(0u8, |count, byte| count + u8::from(matches!(byte, b'\r' | b'\n')));
    text.chunks(224).map(|piece| usize::from(count_in_piece(piece))).sum()
}

/// Writes one header without encoding its value.
#[inline(always)]
pub(crate) fn line(text: &mut String, name: &str, value: &str) {
    // Reserving space once makes this four times faster.
    text.reserve(name.len() + value.len() + 4);
    for part in [name, ": ", value, "\r\n"] {
        text.push_str(part);
    }
}

/// Writes headers, and encodes their values if necessary. It keeps the originals of the encoded values.
#[derive(Debug, Default)]
pub(crate) struct Values(Vec<String>);

impl Values {
    /// Writes one header.
    pub(crate) fn line(&mut self, text: &mut String, name: &str, value: &str) {
        // The attributes of a CloudEvent are encoded in another way (NATS protocol binding, section 3.1.3.2).
        let sent = if is_plain(value) || is_attribute(name, value) { value.into() } else { encoded(value) };
        self.line_as(text, name, value, &sent);
    }

    /// Writes one header, whose value is sent in the form `sent`.
    pub(crate) fn line_as(&mut self, text: &mut String, name: &str, value: &str, sent: &str) {
        line(text, name, sent);
        if is_word(sent) {
            self.0.push(value.to_owned());
        }
    }
}

/// Returns whether a header is an attribute of a CloudEvent with an encoded value, in which blanks and non-ASCII
/// characters are `%XX`.
fn is_attribute(name: &str, value: &str) -> bool {
    name.get(..3).is_some_and(|begin| begin.eq_ignore_ascii_case("ce-")) && value.bytes().all(|b| b.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_lines_and_can_be_read_by_name() {
        let headers: Headers = [("Nats-Msg-Id", "1"), ("traceparent", "a: b"), ("empty", "")].into_iter().collect();
        assert_eq!(headers.as_str(), "Nats-Msg-Id: 1\r\ntraceparent: a: b\r\nempty: \r\n");
        assert_eq!(
            (headers.get("TraceParent"), headers.get("empty"), headers.get("x")),
            (Some("a: b"), Some(""), None)
        );
        assert_eq!(headers.iter().count(), 3);
    }

    #[test]
    fn values_are_unchanged_after_encoding_and_decoding() {
        let all = [
            ("Nats-Msg-Id", "Zo\u{eb} "),
            ("a", "=?UTF-8?Q?x?="),
            ("ce-id", "=?UTF-8?Q?x?="),
            ("b", "100 %"),
            ("ce-of-a-row", "\u{e9}"),
            ("c", "\u{fc}"),
        ];
        let headers: Headers = all.into_iter().collect();
        assert_eq!(headers.iter().collect::<Vec<_>>(), all);
        let sent = "Nats-Msg-Id: =?UTF-8?Q?Zo=C3=AB_?=\r\na: =?UTF-8?Q?=3D=3FUTF-8=3FQ=3Fx=3F=3D?=\r\n\
                    ce-id: =?UTF-8?Q?x?=\r\nb: 100 %\r\nce-of-a-row: =?UTF-8?Q?=C3=A9?=\r\nc: =?UTF-8?Q?=C3=BC?=\r\n";
        assert_eq!(headers.as_str(), sent);
        assert_eq!(headers.iter().collect::<Headers>(), headers);
    }

    #[test]
    fn no_header_can_contain_a_line_break() {
        for value in ["a\r\nNats-Rollup: all", "a\n", "a\r"] {
            assert_eq!([("x", "y"), ("a", value)].into_iter().collect::<Headers>(), Headers::default(), "{value:?}");
            assert_eq!([(value, "y")].into_iter().collect::<Headers>(), Headers::default(), "{value:?}");
        }
    }
}
