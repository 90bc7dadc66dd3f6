//! Redacts named values in text that is not JSON: an error message, an HTML page, or truncated JSON.
//!
//! Such a value has no reliable delimiter. So `without_values` scans for the names of `dead_letter.redact`, and tries
//! the common formats after each: a PostgreSQL key, an XML element, an assignment, a sentence. The tests list them.
//! Each `after_*` function skips a value, and returns the text after it.

use super::HIDDEN;
use super::names::SecretNames;

/// What stands between a name and its value, the longer ones first.
const SEPARATORS: [&str; 4] = ["=>", "==", "=", ":"];
/// Quotation marks, also as they are written in a string of JSON and in HTML.
const QUOTES: [&str; 7] = ["\"", "'", "`", "\\\"", "&quot;", "&#39;", "&#x27;"];
/// HTTP headers whose values contain spaces, and so extend to the end of the line.
const WHOLE_LINES: [&str; 2] = ["authorization", "cookie"];
/// Authentication schemes that precede a credential.
const SCHEMES: [&str; 2] = ["Bearer ", "Basic "];
/// Pydantic names a field on one line, and repeats its value under this name on the next one.
const REPEATED_VALUE: &str = "input_value";
/// In `TokenExpiredError: …`, the word is the class of an error, and its message follows.
const ERROR_CLASSES: [&str; 2] = ["Error", "Exception"];
/// The beginnings of validation errors, as in `token: Field required`. They are not values.
const COMPLAINTS: [&str; 4] = ["Field required", "Input should ", "String should ", "Invalid input: "];
/// How far the column list of a PostgreSQL key may extend after a name.
const MAX_KEY_COLUMNS_BYTES: usize = 200;

/// Locates a value: the text from its start onwards, and the text after its end.
struct ValueSpan<'a> {
    from: &'a str,
    after: &'a str,
}

/// Returns whether a text has one of these names, with or without a value.
pub(super) fn mentions(text: &str, names: &SecretNames) -> bool {
    let lowercase = text.to_ascii_lowercase();
    // A name such as `card number` is more than one identifier.
    let has_whole = |name: &str| !name.chars().all(is_in_identifier) && lowercase.contains(name);
    // A CSV header line often has no separators between the words of a name, as in `passwordhash`.
    let begins_word = |name: &str| lowercase.split(|one| !is_in_identifier(one)).any(|word| word.starts_with(name));
    names.listed().any(|name| has_whole(name) || begins_word(name))
        || text.split(|one| !is_in_identifier(one)).any(|word| names.hides(word, ""))
}

/// Replaces the value of each of these names.
pub(super) fn without_values(text: &str, names: &SecretNames) -> String {
    let lowercase = text.to_ascii_lowercase();
    let mut shown = String::new();
    // `copied` is how much of `text` has been written to `shown`, and `at` is the scan position.
    let (mut copied, mut at) = (0, 0);
    // Once a secret name has occurred, Pydantic's `input_value` counts as one too.
    let mut has_seen_name = false;
    while at < text.len() {
        // First try each listed name that begins at this position.
        let candidates = names.listed().chain(has_seen_name.then_some(REPEATED_VALUE));
        let mut names_here = candidates.filter(|name| lowercase.as_bytes()[at..].starts_with(name.as_bytes()));
        let value = names_here.find_map(|name| {
            has_seen_name = true;
            value_of(name, &text[..at], &text[at + name.len()..])
        });
        // Then try an identifier that contains a listed name.
        let value = value.or_else(|| {
            let name = longer_name_at(text, at, names)?;
            has_seen_name = true;
            let value = value_of(name, &text[..at], &text[at + name.len()..])?;
            names.hides(name, first_word(value.from)).then_some(value)
        });
        // Replace the value unless it is empty. Both parts of its span are suffixes of `text`, so their lengths give
        // the offsets.
        match value.filter(|value| value.after.len() < value.from.len()) {
            Some(ValueSpan { from, after }) => {
                shown.extend([&text[copied..text.len() - from.len()], HIDDEN]);
                copied = text.len() - after.len();
                at = copied;
            }
            None => at += 1,
        }
    }
    shown + &text[copied..]
}

/// Returns the identifier that begins here, if a listed name is a part of it, as in `password_hash` or `apiKey`.
fn longer_name_at<'a>(text: &'a str, at: usize, names: &SecretNames) -> Option<&'a str> {
    let (_, rest) = text.split_at_checked(at).filter(|(before, _)| !before.ends_with(is_in_identifier))?;
    let (name, after) = rest.split_at(rest.find(|one| !is_in_identifier(one)).unwrap_or(rest.len()));
    // Skip an identifier that ends with a listed name: the plain search finds it when it reaches that suffix.
    let lowercase = name.to_ascii_lowercase();
    let ends_in_listed = names.listed().any(|listed| lowercase.ends_with(listed));
    let is_class = after.starts_with(": ") && ERROR_CLASSES.iter().any(|end| name.ends_with(end));
    (!ends_in_listed && !is_class && names.hides(name, "")).then_some(name)
}

/// Finds the value of a name, given the text before and after it. The name may end a word, as in `access_token`.
fn value_of<'a>(name: &str, before: &str, after: &'a str) -> Option<ValueSpan<'a>> {
    if after.starts_with(is_in_name) || before.ends_with('/') {
        return None;
    }
    // In `InvalidPassword: …`, the word is the class of an error, and its message follows.
    let word = &before[before.trim_end_matches(char::is_alphanumeric).len()..];
    if word.starts_with(char::is_uppercase) && after.starts_with(": ") {
        return None;
    }
    in_key(after).or_else(|| in_element(before, after)).or_else(|| assigned(name, after)).or_else(|| in_sentence(after))
}

/// Matches PostgreSQL's format, `Key (iban, tenant)=(DE7, 1) already exists`, where parentheses are not escaped.
fn in_key(after: &str) -> Option<ValueSpan<'_>> {
    let end_of_columns =
        after.bytes().take(MAX_KEY_COLUMNS_BYTES).position(|byte| matches!(byte, b'(' | b')' | b'\n'))?;
    let from = after[end_of_columns..].strip_prefix(")=(")?;
    let line = first_line(from);
    Some(ValueSpan { from, after: &from[line.rfind(')').unwrap_or(line.len())..] })
}

/// Matches an XML element: `<iban>DE7</iban>`.
fn in_element<'a>(before: &str, after: &'a str) -> Option<ValueSpan<'a>> {
    let from = after.strip_prefix('>')?;
    let begins = before.trim_end_matches(|character| is_in_name(character) || character == ':').ends_with('<');
    begins.then(|| ValueSpan { from, after: &from[from.find("</").unwrap_or(from.len())..] })
}

/// Matches a value after a separator: `iban=DE7`, `'iban': 'DE7'`.
fn assigned<'a>(name: &str, after: &'a str) -> Option<ValueSpan<'a>> {
    let after = without_prefix(after, &QUOTES).unwrap_or(after).trim_start_matches(' ');
    let from = without_prefix(after, &SEPARATORS)?;
    // Two colons are a path of Rust or C++.
    if from.starts_with(':') {
        return None;
    }
    // A quoted or bracketed value may start on the next line. Any other must be on the same line.
    if let Some(after) = after_enclosed(from.trim_start()) {
        return Some(ValueSpan { from: from.trim_start(), after });
    }
    let from = from.trim_start_matches([' ', '\t']);
    if without_prefix(from, &COMPLAINTS).is_some() {
        return None;
    }
    let after = if WHOLE_LINES.contains(&name) { &from[first_line(from).len()..] } else { after_words(from) };
    Some(ValueSpan { from, after })
}

/// Matches a value in a sentence, if it is quoted or has a digit: `the token 'abc' has expired`, `the iban is DE7`.
fn in_sentence(after: &str) -> Option<ValueSpan<'_>> {
    let from = without_prefix(after, &[" is ", " "])?;
    let after = after_quoted(from).or_else(|| has_digit(first_word(from)).then(|| after_words(from)))?;
    Some(ValueSpan { from, after })
}

/// Skips a value without quotation marks: a word, and the groups of a number such as `DE89 3704 0044`.
fn after_words(value: &str) -> &str {
    let value = without_prefix(value, &SCHEMES).unwrap_or(value);
    // There may be blanks in `Some("a b")` and in Python's `b'a b'`.
    let wrapped =
        Some(value.trim_start_matches(is_in_name)).filter(|rest| rest.starts_with('(') || value.starts_with("b'"));
    let mut rest = wrapped.and_then(after_enclosed).unwrap_or(value);
    loop {
        rest = &rest[first_word(rest).len()..];
        let is_group = |word: &str| has_digit(word) && word.chars().all(|one| matches!(one, '0'..='9' | 'A'..='Z'));
        let Some(next) = rest.strip_prefix(' ').filter(|next| is_group(first_word(next))) else { return rest };
        rest = next;
    }
}

/// Skips a value in quotation marks or brackets. One that was cut off ends with the text.
fn after_enclosed(value: &str) -> Option<&str> {
    if !value.starts_with(['(', '[', '{']) {
        return after_quoted(value);
    }
    let (mut rest, mut open) = (&value[1..], 1_usize);
    while open > 0 && !rest.is_empty() {
        rest = after_quoted(rest).unwrap_or_else(|| {
            let mut characters = rest.chars();
            match characters.next() {
                Some('(' | '[' | '{') => open += 1,
                Some(')' | ']' | '}') => open -= 1,
                _ => {}
            }
            characters.as_str()
        });
    }
    Some(rest)
}

fn after_quoted(value: &str) -> Option<&str> {
    let quote = QUOTES.into_iter().find(|quote| value.starts_with(quote))?;
    let mut characters = value[quote.len()..].chars();
    loop {
        if let Some(after) = characters.as_str().strip_prefix(quote) {
            return Some(after);
        }
        match characters.next() {
            Some('\\') => _ = characters.next(),
            Some(_) => {}
            None => return Some(""),
        }
    }
}

/// Returns the first word, without trailing punctuation. It ends at a space or at the next member, as in `a=1&b=2`.
fn first_word(text: &str) -> &str {
    let begins_member = |rest: &str| rest.starts_with('"') || rest.trim_start_matches(is_in_name).starts_with('=');
    let is_end = |&(at, character): &(usize, char)| {
        character.is_whitespace() || matches!(character, '&' | ',' | ';') && begins_member(&text[at + 1..])
    };
    let end = text.char_indices().find(is_end).map_or(text.len(), |(at, _)| at);
    text[..end].trim_end_matches(['.', ',', ';', ':', ')', ']', '}', '"', '\''])
}

fn first_line(text: &str) -> &str {
    text.lines().next().unwrap_or_default()
}

fn without_prefix<'a>(text: &'a str, prefixes: &[&str]) -> Option<&'a str> {
    prefixes.iter().find_map(|prefix| text.strip_prefix(prefix))
}

fn is_in_name(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Like [`is_in_name`], but also accepts the hyphens in the names of headers and flags.
fn is_in_identifier(character: char) -> bool {
    is_in_name(character) || character == '-'
}

fn has_digit(word: &str) -> bool {
    word.contains(|character: char| character.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> String {
        without_values(text, &SecretNames::new(["password", "token", "iban", "authorization", "cookie", "größe"]))
    }

    #[test]
    fn only_the_value_is_hidden() {
        // Each value is between « and ».
        for marked in [
            "login failed: password=«hunter» user=ann",
            "no login with Password: «hunter», try again",
            "GET /x?access_token=«a.b-c»&order=5 has failed",
            "Host=db;Password=«a;b,c»;User=ann",
            r#"status 400: {"n":1,"password":«"a \" b"»,"token":«12»,"why":"late"#,
            r#"{"body":"{\"password\":«\"a b\"»,\"n\":1}", "token": «{"a": ["}", "cut off»"#,
            "{\"token\":\n  «\"a\"»,",
            "bad order {'password': «'a b'», 'accessToken': «b'a b'», 'n': 1}",
            "Login { password: «Some(\"a b\")», n: 1 } {AccessToken:«abc» N:1}",
            "['password' => «'a b'»]",
            "{&quot;password&quot;: «&quot;a b&quot;»}",
            "<a:Password>«a b»</a:Password> <n>1</n>",
            "Key (iban)=(«DE7») already exists.",
            "Key (iban, tenant)=(«D(E)7), 1») already exists.\nCONTEXT: f()",
            "Authorization: «Digest a=1, b=2»\r\nSet-Cookie: «a=b; c=d»\nAccept: */*",
            "token: «Bearer abc» was refused",
            "the token «'abc'» has expired; the password is «hunter2».",
            "iban «DE89 3704 0044» is closed",
            "password\n  String is too short [type=string_too_short, input_value=«'a b'», input_type=str]",
            "User(password_hash=«'a b'», token_count=7, tokens=«['a', 'b']») --password-file=«a»",
            "äöü größe=«ß» ü",
        ] {
            let parts = marked.split(['«', '»']).enumerate();
            let expected: String = parts.map(|(at, part)| if at % 2 == 0 { part } else { HIDDEN }).collect();
            assert_eq!(shown(&marked.replace(['«', '»'], "")), expected);
        }
    }

    #[test]
    fn a_text_that_only_mentions_a_name_stays_as_it_is() {
        for text in [
            "psycopg.errors.InvalidPassword: password authentication failed for user \"shop\"",
            "TokenExpiredError: the token is too old",
            "column \"password\" does not exist",
            "KeyError: 'token'",
            "token: Field required; iban: Input should be a valid string",
            "Post \"https://idp.example/oauth/token\": timeout; POST /token 401",
            "token::Error, tokens=5, token_count: 7, token=&n=1, password:",
            "n\n  Not a number [input_value='x']",
            "webhook  acme  user.token  id=5  delivered",
        ] {
            assert_eq!(shown(text), text);
        }
    }
}
