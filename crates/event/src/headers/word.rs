//! Encodes header values that some NATS clients would change or reject.
//!
//! ```text
//! Aggregate-Id: =?UTF-8?Q?Zo=C3=AB_M.?=      is      Zoë M.
//! ```
//!
//! NATS headers are ASCII (ADR-4): some clients drop all headers of a message with other characters, and servers and
//! clients remove blanks at the ends of a value. Such values are sent as one encoded word (RFC 2047, form Q) of any
//! length. E-mail uses the same form, so standard libraries can decode it. All other values are sent unchanged, except
//! those that contain an encoded word themselves, because decoding would change them.
//!
//! Each text has exactly one form, and no two texts have the same, so two ids are equal for the broker only if they are
//! equal in the database.

use std::borrow::Cow;

const BEGIN: &str = "=?UTF-8?Q?";
const END: &str = "?=";
/// The maximum length of one encoded character, in bytes.
const MAX_ENCODED_CHARACTER_LEN: usize = 12;

/// For each byte, whether a [plain](is_plain) text may contain it.
static PLAIN: [bool; 256] = {
    let (mut plain, mut byte) = ([false; 256], b' ');
    while byte <= b'~' {
        plain[byte as usize] = byte != b'?';
        byte += 1;
    }
    plain
};

/// Returns whether a text certainly needs no encoding: it is printable ASCII without blanks at its ends, and has no
/// question mark, which every encoded word contains. Nearly all values are like this.
#[must_use]
#[inline]
pub fn is_plain(value: &str) -> bool {
    let bytes = value.as_bytes();
    // Most values are too short for vector instructions, so a table is faster than comparisons.
    let simple = bytes.iter().fold(true, |simple, byte| simple & PLAIN[usize::from(*byte)]);
    simple && bytes.first().is_some_and(|byte| *byte != b' ') && bytes.last() != Some(&b' ')
}

/// Returns a value in the form in which it is sent.
#[must_use]
pub fn encoded(value: &str) -> Cow<'_, str> {
    if is_plain(value) || !(has_other_characters(value) || has_word(value)) {
        return value.into();
    }
    let mut word = String::with_capacity(BEGIN.len() + 3 * value.len() + END.len());
    word.push_str(BEGIN);
    for byte in value.bytes() {
        match byte {
            b' ' => word.push('_'),
            // The percent sign is encoded, too. So any URL decoder can read the word, after `=` is replaced by `%` and
            // `_` by a blank.
            b'=' | b'?' | b'_' | b'%' => push_hex(&mut word, byte),
            _ if byte.is_ascii_graphic() => word.push(char::from(byte)),
            _ => push_hex(&mut word, byte),
        }
    }
    word.push_str(END);
    word.into()
}

/// Returns the value that was sent in this form. A text that is not an encoded word of [`encoded`] is the value itself,
/// as in messages of earlier versions, which sent UTF-8.
#[must_use]
pub fn decoded(sent: &str) -> Cow<'_, str> {
    if is_word(sent) { decode(sent).map_or(sent.into(), Cow::Owned) } else { sent.into() }
}

/// Like [`decoded`], for a value that may have been cut off to fit in a table or a log. Of such a value, it returns the
/// characters that are whole.
#[must_use]
pub fn decoded_start(stored: &str) -> Cow<'_, str> {
    if is_word(stored) || !stored.starts_with(BEGIN) {
        return decoded(stored);
    }
    let whole = |end| decode(&[stored.get(..end)?, END].concat());
    (BEGIN.len()..=stored.len()).rev().take(MAX_ENCODED_CHARACTER_LEN).find_map(whole).map_or(stored.into(), Cow::Owned)
}

/// Returns whether a value is sent as an encoded word.
#[must_use]
pub fn is_word(sent: &str) -> bool {
    sent.starts_with(BEGIN) && sent.ends_with(END) && sent.len() >= BEGIN.len() + END.len()
}

fn decode(word: &str) -> Option<String> {
    let text = word.strip_prefix(BEGIN)?.strip_suffix(END)?;
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        bytes.push(match byte {
            b'_' => b' ',
            b'=' => {
                let mut digit = || char::from(rest.next()?).to_digit(16);
                u8::try_from(digit()? << 4 | digit()?).ok()?
            }
            b'?' => return None,
            _ => byte,
        });
    }
    String::from_utf8(bytes).ok()
}

/// Returns whether a value contains other characters than printable ASCII, or begins or ends with a blank.
fn has_other_characters(value: &str) -> bool {
    value.starts_with(' ') || value.ends_with(' ') || !value.bytes().all(|byte| (b' '..=b'~').contains(&byte))
}

/// Returns whether a value contains a text that decoders regard as an encoded word: `=?charset?Q?text?=`, or B instead
/// of Q.
fn has_word(value: &str) -> bool {
    let after_first_beginning = value.match_indices("=?").find_map(|(at, begin)| {
        let mut parts = value[at + begin.len()..].splitn(3, '?').skip(1);
        if matches!(parts.next(), Some("q" | "Q" | "b" | "B")) { parts.next() } else { None }
    });
    // If the first word has no end, no later one has. Searching again for each would take quadratic time.
    after_first_beginning.is_some_and(|text| text.contains(END))
}

fn push_hex(word: &mut String, byte: u8) {
    word.push('=');
    for digit in [byte >> 4, byte & 15] {
        word.push(char::from(b"0123456789ABCDEF"[usize::from(digit)]));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn printable_ascii_stays_as_it_is() {
        for value in [
            "",
            "42",
            "018f6b1e-0000-7000-8000-000000000001",
            "userId=am%C3%A9lie,x=%20",
            "a b=c_d",
            "https://x/?a=?&b?=1",
            "=?",
            "?=",
            "=?UTF-8?Q?",
            "=?UTF-8?X?a?=",
        ] {
            assert_eq!(encoded(value), value);
            assert_eq!(decoded(value), value);
        }
    }

    #[test]
    fn values_that_clients_would_change_or_refuse_are_one_encoded_word() {
        for (value, sent) in [
            ("Zo\u{eb}", "=?UTF-8?Q?Zo=C3=AB?="),
            ("Zoe\u{308}", "=?UTF-8?Q?Zoe=CC=88?="),
            ("a ", "=?UTF-8?Q?a_?="),
            (" a", "=?UTF-8?Q?_a?="),
            ("a\u{a0}", "=?UTF-8?Q?a=C2=A0?="),
            ("100 %_=?\u{fc}", "=?UTF-8?Q?100_=25=5F=3D=3F=C3=BC?="),
            ("\u{65e5}\u{672c}", "=?UTF-8?Q?=E6=97=A5=E6=9C=AC?="),
            ("=?UTF-8?Q?a?=", "=?UTF-8?Q?=3D=3FUTF-8=3FQ=3Fa=3F=3D?="),
            ("re: =?iso-8859-1?b?YQ==?= b", "=?UTF-8?Q?re:_=3D=3Fiso-8859-1=3Fb=3FYQ=3D=3D=3F=3D_b?="),
        ] {
            assert_eq!(encoded(value), sent);
            assert_eq!(decoded(sent), value);
        }
    }

    #[test]
    fn a_text_that_is_not_one_of_our_encoded_words_is_the_value_itself() {
        for sent in [
            "Zo\u{eb}",
            "=?UTF-8?Q?=?=",
            "=?UTF-8?Q?=",
            "=?UTF-8?Q?=C3?=",
            "=?UTF-8?Q?=XY?=",
            "=?UTF-8?Q?a?b?=",
            "=?UTF-8?B?Wm/Dqw==?=",
        ] {
            assert_eq!(decoded(sent), sent);
        }
    }

    #[test]
    fn a_word_that_was_cut_off_gives_its_whole_characters() {
        let (value, mut starts) = ("a\u{eb} \u{1f600}", Vec::new());
        let sent = encoded(value);
        starts.extend((BEGIN.len()..=sent.len()).map(|end| decoded_start(&sent[..end])));
        starts.dedup();
        assert_eq!(starts, ["", "a", "a\u{eb}", "a\u{eb} ", value]);
        assert_eq!(decoded_start("plain=C3"), "plain=C3");
    }

    proptest! {
        #[test]
        fn any_value_is_sent_in_ascii_and_can_be_decoded(value in any::<String>()) {
            let sent = encoded(&value).into_owned();
            prop_assert!(sent.bytes().all(|byte| (b' '..=b'~').contains(&byte)) && sent.trim() == sent, "{sent:?}");
            prop_assert_eq!(decoded(&sent), value);
        }

        #[test]
        fn no_two_values_have_the_same_encoding(a in "[ =?UTF8Qq_a-]{0,14}", b in "[ =?UTF8Qq_a-]{0,14}") {
            prop_assert_eq!(encoded(&a) == encoded(&b), a == b);
        }
    }
}
