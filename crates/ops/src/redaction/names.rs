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
pub(super) struct SecretNames(Vec<SecretName>);

#[derive(Clone, Debug)]
struct SecretName {
    lowercase: String,
    /// The words of the name, concatenated.
    joined: String,
}

impl SecretNames {
    pub(super) fn new<'a>(names: impl IntoIterator<Item = &'a str>) -> Self {
        let listed = |name: &str| SecretName { lowercase: name.to_ascii_lowercase(), joined: joined(name) };
        Self(names.into_iter().filter(|name| !name.is_empty()).map(listed).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the names as they are listed, in lower case.
    pub(super) fn listed(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|listed| listed.lowercase.as_str())
    }

    /// Returns each name as a list of its own.
    pub(super) fn each(&self) -> impl Iterator<Item = Self> {
        self.0.iter().map(|listed| Self(vec![listed.clone()]))
    }

    /// A fast prefilter: returns the names whose letters occur in `text`. No other name can match.
    pub(super) fn possible_in(&self, text: &str) -> Self {
        let text = joined(text);
        Self(self.0.iter().filter(|listed| text.contains(&listed.joined)).cloned().collect())
    }

    pub(super) fn has_exactly(&self, name: &str) -> bool {
        self.listed().any(|listed| listed.eq_ignore_ascii_case(name))
    }

    /// Returns whether the value of a name is hidden. A number under a plural name, such as `max_tokens`, is just a
    /// count.
    pub(super) fn hides(&self, name: &str, value: &str) -> bool {
        if self.has_exactly(name) {
            return true;
        }
        let words = Words::of(name);
        let is_number = !value.is_empty() && value.bytes().all(|byte| byte.is_ascii_digit());
        let is_metadata = METADATA_WORDS.contains(&words.last());
        // A listed name must match whole words of `name`, or their plural; a long one may also start inside a word.
        // If `name` ends in a metadata word, as in `token_count`, the match must include that last word.
        self.0.iter().map(|listed| listed.joined.as_str()).filter(|listed| !listed.is_empty()).any(|listed| {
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
}
