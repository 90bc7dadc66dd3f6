//! A pattern for types, in the first line, matches the rest exactly if a slower method says so.

#![no_main]

#[path = "../../crates/pipeline/src/message/route/properties.rs"]
mod properties;

use waljet_event::matches_pattern;

libfuzzer_sys::fuzz_target!(|input: &str| {
    if let Some((pattern, text)) = input.split_once('\n') {
        properties::check(pattern, text);
    }
});
