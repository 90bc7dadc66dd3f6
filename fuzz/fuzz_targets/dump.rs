//! Any line of a dump gives a message or an error, and any payload is read back.

#![no_main]

#[path = "../../crates/verify/src/dump/line.rs"]
mod line;
#[path = "../../crates/verify/src/dump/properties.rs"]
mod properties;

libfuzzer_sys::fuzz_target!(|input: &[u8]| properties::check(input));
