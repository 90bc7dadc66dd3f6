//! Any bytes are a header block, and no bytes around a header hide it.

#![no_main]

#[path = "../../crates/stream/src/headers.rs"]
mod headers;

libfuzzer_sys::fuzz_target!(|block: &[u8]| {
    let all = headers::parse(block);
    assert!(all.iter().all(|(name, value)| !name.contains([':', '\n']) && !value.contains('\n')));
    if !all.iter().any(|(name, _)| name == "Nats-Msg-Id") {
        assert_eq!(headers::value(block, "Nats-Msg-Id"), None);
        assert_eq!(headers::value(&[block, b"\r\nNats-Msg-Id: 7\r\n", block].concat(), "Nats-Msg-Id"), Some("7"));
    }
});
