//! Works around patterns such as `[\w-.]`. JavaScript treats that hyphen as a literal, but the validator rejects it as
//! an invalid range.

use serde_json::Value;

/// Escapes such hyphens in all patterns of a schema.
pub(super) fn escape_in(schema: &mut Value) {
    match schema {
        Value::Array(schemas) => schemas.iter_mut().for_each(escape_in),
        Value::Object(keywords) => {
            for (keyword, value) in keywords {
                match (keyword.as_str(), value) {
                    ("const" | "enum", _) => {}
                    ("pattern", Value::String(pattern)) => *pattern = escaped(pattern),
                    ("patternProperties", Value::Object(named)) => {
                        named.values_mut().for_each(escape_in);
                        *named = std::mem::take(named).into_iter().map(|(name, one)| (escaped(&name), one)).collect();
                    }
                    // The keys of these objects are the user's names, so a key "pattern" or "enum" is not a keyword.
                    ("properties" | "definitions" | "$defs", Value::Object(named)) => {
                        named.values_mut().for_each(escape_in);
                    }
                    (_, value) => escape_in(value),
                }
            }
        }
        _ => {}
    }
}

/// Escapes each hyphen in a character class that is next to a set such as `\w`.
fn escaped(pattern: &str) -> String {
    let is_set = |text: &str| matches!(text.as_bytes(), [b'\\', b'd' | b'D' | b's' | b'S' | b'w' | b'W', ..]);
    let (mut result, mut in_class, mut after_set) = (String::new(), false, false);
    let mut characters = pattern.char_indices();
    while let Some((at, character)) = characters.next() {
        if character == '-' && in_class && (after_set || is_set(&pattern[at + 1..])) {
            result.push('\\');
        }
        result.push(character);
        after_set = is_set(&pattern[at..]);
        match character {
            '\\' => result.extend(characters.next().map(|(_, next)| next)),
            '[' | ']' => in_class = character == '[',
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_hyphens_beside_a_set_in_a_class_of_a_pattern_are_escaped() {
        let schema = |pattern: &str| {
            let properties = json!({ "enum": { "pattern": pattern } });
            json!({ "properties": properties, "patternProperties": { pattern: {} }, "const": { "pattern": r"[\w-.]" } })
        };
        let mut given = schema(r"[\w-.][ü-\d][a-z\\w-z]\w-\[\w-");
        escape_in(&mut given);
        assert_eq!(given, schema(r"[\w\-.][ü\-\d][a-z\\w-z]\w-\[\w-"));
    }
}
