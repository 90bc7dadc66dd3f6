//! Redacts payload values from deserialization errors. These errors are stored as failure reasons, so they must not
//! quote the payload.

/// The prefixes of the serde errors that quote a value. serde offers no other way to tell its errors apart.
const VALUE_QUOTING_PREFIXES: [&str; 3] = ["invalid type: ", "invalid value: ", "unknown variant"];

/// Returns the error with the path of the field, and without the value that was rejected.
pub(super) fn without_value(error: &serde_path_to_error::Error<serde_json::Error>) -> serde_json::Error {
    let message = leave_out_value(&error.inner().to_string());
    let has_path = error.path().iter().next().is_some();
    serde::de::Error::custom(if has_path { format!("{}: {message}", error.path()) } else { message })
}

/// Turns `invalid type: string "abc", expected u32` into `invalid type: string, expected u32`.
fn leave_out_value(message: &str) -> String {
    let is_quoting = VALUE_QUOTING_PREFIXES.iter().any(|beginning| message.starts_with(beginning));
    // The quoted value may itself contain ", expected ", so split at the last occurrence.
    let Some((found, expected)) = message.rsplit_once(", expected ").filter(|_| is_quoting) else {
        return message.to_owned();
    };
    let kind = found.split(['"', '`']).next().unwrap_or_default().trim_end();
    format!("{kind}, expected {expected}")
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Deserialize)]
    enum PricingPlan {
        Free,
    }

    #[derive(Debug, Deserialize)]
    #[expect(dead_code, reason = "only its errors are used")]
    struct Account {
        pin: Option<u8>,
        plan: Option<PricingPlan>,
    }

    fn reason(payload: &str) -> String {
        let error = serde_path_to_error::deserialize::<_, Account>(&mut serde_json::Deserializer::from_str(payload));
        let reason = without_value(&error.unwrap_err()).to_string();
        reason.split(" at line ").next().unwrap().to_owned()
    }

    #[test]
    fn the_reason_names_the_field_and_what_was_expected_but_no_value() {
        assert_eq!(reason(r#"{"pin": "secret, expected secret"}"#), "pin: invalid type: string, expected u8");
        assert_eq!(reason(r#"{"pin": 4711}"#), "pin: invalid value: integer, expected u8");
        assert_eq!(reason(r#"{"plan": "secret"}"#), "plan: unknown variant, expected `Free`");
        assert_eq!(reason(r#""secret""#), "invalid type: string, expected struct Account");
    }
}
