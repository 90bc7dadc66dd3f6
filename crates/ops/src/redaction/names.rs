//! Decides whether a field name in a payload matches one of the names in `dead_letter.redact`.
//!
//! Programs join a word such as `token` with others, each in its own style: `access_token`, `refreshToken`,
//! `X-Auth-Token`. So names are compared by their words.

/// A name that ends in one of these words is metadata about a secret, like `token_count` or `password_changed_at`.
const METADATA_WORDS: [&str; 8] = ["at", "count", "in", "length", "limit", "type", "usage", "version"];

/// The minimum length for matching the end of a word, as in `PGPASSWORD`. Shorter names would match too many words.
const MIN_SUFFIX_LENGTH: usize = 5;

/// The names of `dead_letter.redact`.
#[derive(Clone, Debug, Default)]
pub(super) struct SecretNames {
    names: Vec<SecretName>,
    /// One bit for the last two letters of each name, in the row for the first of them and at the place of the second.
    endings: [u32; 32],
}

#[derive(Clone, Debug)]
struct SecretName {
    lowercase: String,
    /// The words of the name, concatenated.
    joined: String,
    /// The last eight of its [`letters`], and the bits that they take.
    end: (u64, u64),
}

impl SecretNames {
    pub(super) fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let listed = |name: &str| SecretName {
            lowercase: name.to_ascii_lowercase(),
            joined: joined(name),
            end: letters(name).fold((0, 0), |(end, mask), letter| (end << 8 | u64::from(letter), mask << 8 | 0xff)),
        };
        Self::of(names.into_iter().filter(|name| !name.is_empty()).map(listed).collect())
    }

    fn of(names: Vec<SecretName>) -> Self {
        let mut endings = [0; 32];
        for SecretName { end: (end, mask), .. } in &names {
            if *mask < 0xffff {
                endings = [u32::MAX; 32];
            }
            endings[(end >> 8 & 31) as usize] |= 1 << (end & 31);
        }
        Self { names, endings }
    }

    /// Rules out most texts in one pass without allocating, since `waljet tail` asks this for each header and payload.
    fn may_occur_in(&self, text: &str) -> bool {
        let has_end = |last: u64| {
            self.endings[(last >> 8 & 31) as usize] >> (last & 31) & 1 == 1
                && self.names.iter().any(|SecretName { end: (end, mask), .. }| last & mask == *end)
        };
        let mut last = 0;
        has_end(last)
            || letters(text).any(|letter| {
                last = last << 8 | u64::from(letter);
                has_end(last)
            })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty()
    }

    /// Returns the names as they are listed, in lower case.
    pub(super) fn listed(&self) -> impl Iterator<Item = &str> {
        self.names.iter().map(|listed| listed.lowercase.as_str())
    }

    /// Returns each name as a list of its own.
    pub(super) fn each(&self) -> impl Iterator<Item = Self> {
        self.names.iter().map(|listed| Self::of(vec![listed.clone()]))
    }

    /// A fast prefilter: returns the names whose letters occur in `text`. No other name can match.
    pub(super) fn possible_in(&self, text: &str) -> Self {
        if !self.may_occur_in(text) {
            return Self::default();
        }
        let text = joined(text);
        Self::of(self.names.iter().filter(|listed| text.contains(&listed.joined)).cloned().collect())
    }

    pub(super) fn has_exactly(&self, name: &str) -> bool {
        self.listed().any(|listed| listed.eq_ignore_ascii_case(name))
    }

    /// Returns whether the value of a name is hidden. A number under a plural name, such as `max_tokens`, is just a
    /// count.
    pub(super) fn hides(&self, name: &str, value: &str) -> bool {
        if !self.may_occur_in(name) {
            return false;
        }
        if self.has_exactly(name) {
            return true;
        }
        let words = Words::of(name);
        let is_number = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
        let is_metadata = METADATA_WORDS.contains(&words.last());
        // A listed name must match whole words of `name`, or their plural; a long one may also start inside a word.
        // If `name` ends in a metadata word, as in `token_count`, the match must include that last word.
        self.names.iter().map(|listed| listed.joined.as_str()).filter(|listed| !listed.is_empty()).any(|listed| {
            words.joined.match_indices(listed).any(|(start, _)| {
                let end = start + listed.len();
                let is_plural = !is_number && words.joined[end..].starts_with('s') && words.has_border(end + 1);
                (words.has_border(start) || listed.len() >= MIN_SUFFIX_LENGTH)
                    && (words.has_border(end) || is_plural)
                    && (!is_metadata || end == words.joined.len())
            })
        })
    }
}

/// The words of a name, in lower case.
struct Words {
    joined: String,
    /// Where each word begins in `joined`.
    starts: Vec<usize>,
}

impl Words {
    fn of(name: &str) -> Self {
        let mut words = Self { joined: String::new(), starts: Vec::new() };
        let mut previous = ' ';
        let mut characters = name.chars().peekable();
        while let Some(character) = characters.next() {
            if character.is_alphanumeric() {
                // The last capital of `JWTToken` begins the second word.
                let is_before_lowercase = characters.peek().is_some_and(|next| next.is_lowercase());
                let is_new_capital = character.is_uppercase() && (!previous.is_uppercase() || is_before_lowercase);
                if !previous.is_alphanumeric() || is_new_capital || character.is_numeric() != previous.is_numeric() {
                    words.starts.push(words.joined.len());
                }
                words.joined.push(character.to_ascii_lowercase());
            }
            previous = character;
        }
        words
    }

    /// Returns whether a word begins at this offset of `joined`, or the name ends there.
    fn has_border(&self, at: usize) -> bool {
        at == self.joined.len() || self.starts.binary_search(&at).is_ok()
    }

    fn last(&self) -> &str {
        &self.joined[self.starts.last().copied().unwrap_or(0)..]
    }
}

/// Like [`joined`], but only those of ASCII.
fn letters(text: &str) -> impl Iterator<Item = u8> {
    text.bytes().filter(u8::is_ascii_alphanumeric).map(|letter| letter | 0x20)
}

/// Returns the letters and digits of a text, in lower case.
fn joined(text: &str) -> String {
    text.chars()
        .filter(|character| character.is_alphanumeric())
        .map(|character| character.to_ascii_lowercase())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_name_is_found_among_the_words_of_another_one() {
        let names = SecretNames::new(["password", "token", "api_key", "pin", "card_type", "$"]);
        let hidden = "access_token refreshToken X-Auth-Token JWTToken accesstoken tokens password_hash PasswordHash \
                      password2 PGPASSWORD user[password] apiKey APIKey X-API-KEY apikey newPin my_card_type $";
        for name in hidden.split(' ') {
            assert!(names.hides(name, "\"x\""), "{name}");
        }
        for name in
            "tokenizer token_count passwordChangedAt token_expires_in key api spin pinned type price$".split(' ')
        {
            assert!(!names.hides(name, "\"x\""), "{name}");
        }
        assert!(!names.hides("max_tokens", "500") && names.hides("sms_token", "500"));
    }

    #[test]
    fn the_quick_test_passes_every_text_that_has_the_letters_of_a_name() {
        for name in ["k", "K9", "pin", "Api-Key", "card_verification_code", "clé", "пароль", "$"] {
            let names = SecretNames::new(["token", name]);
            for text in [name.to_owned(), format!("a {name}s"), format!("é{}_", name.to_ascii_uppercase())] {
                assert!(names.may_occur_in(&text), "{name} in {text}");
            }
        }
        assert!(!SecretNames::new(["token", "credential"]).may_occur_in(r#"{"created": "taken"}"#));
    }
}
