//! Property tests for the dump line parser. The `dump` fuzz target also calls [`check`].

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;

use super::line::parse;

/// Checks two invariants. Parsed as a line, any input gives either a message with an id or an error. Used as a payload,
/// any input survives a round trip through each tool's format.
pub(super) fn check(input: &[u8]) {
    let read = parse(input);
    if let Ok(Some((block, _))) = &read {
        assert!(block.split_inclusive('\n').all(|line| line.ends_with("\r\n") && line.contains(": ")), "{block:?}");
        assert!(block.lines().last().is_some_and(|line| line.starts_with("Nats-Msg-Id: ")), "{block:?}");
    }
    assert_eq!(parse(&[input, b"\r\n"].concat()), read);

    let (id, data) = (format!("id-{}", input.len()), BASE64_STANDARD.encode(input));
    let stored = [b"NATS/1.0\r\nOther: \xe4\r\nNats-Msg-Id: ", id.as_bytes(), b"\r\n\r\n"].concat();
    let mut forms = vec![
        json!({ "id": id, "payload_base64": data }),
        json!({ "Header": { "Nats-Msg-Id": [id] }, "Data": data }),
        json!({ "hdrs": BASE64_STANDARD.encode(stored), "data": data }),
    ];
    forms.extend(std::str::from_utf8(input).map(|text| json!({ "headers": ["ce_id", id], "payload": text })));
    for form in forms {
        let (block, payload) = parse(form.to_string().as_bytes()).ok().flatten().expect("the form is known");
        assert!(block.ends_with(&format!("Nats-Msg-Id: {id}\r\n")) && payload == input, "{form}");
    }
}

#[test]
fn any_line_gives_a_message_or_an_error_and_any_payload_is_read_back() {
    const NAMES: [&str; 8] = ["id", "headers", "Header", "hdrs", "payload", "payload_base64", "Data", "data"];
    const VALUES: [&str; 10] = [
        "null",
        "7",
        r#""""#,
        r#""e30=""#,
        r#""a\r\nb: c""#,
        r#""\ud800""#,
        r#"["id", "a\n", "odd"]"#,
        r#"{"ID": ["1", "2"], "a\nb": "c", "d": []}"#,
        r#""TkFUUy8xLjANCmlkOiA3DQoNCg==""#,
        "[[[]]]",
    ];
    let mut messages = 0;
    for seed in 0..5_000 {
        let mut random = fastrand::Rng::with_seed(seed);
        let members = (0..seed % 7).map(|_| format!("{:?}: {}", NAMES[random.usize(..8)], VALUES[random.usize(..10)]));
        let mut line = format!("{{{}}}", members.collect::<Vec<_>>().join(", ")).into_bytes();
        if seed % 3 == 0 {
            let at = random.usize(..line.len());
            line[at] = random.u8(..);
        }
        check(&line);
        messages += usize::from(parse(&line).is_ok());
    }
    assert!(messages > 100, "only {messages} lines were messages");
}
