//! A URL of a target names the server that was checked, and a printed URL has no password.

#![no_main]
#![allow(dead_code, reason = "the crates use the rest")]

#[path = "../../crates/config/src/secret"]
mod printed {
    mod properties;
    mod url;

    const HIDDEN: &str = "<hidden>";

    pub(crate) fn check(text: &str) {
        properties::check(text);
    }
}

#[path = "../../crates/deliver/src/http"]
mod requested {
    mod properties;
    mod syntax;

    pub(crate) fn check(text: &str) {
        properties::check(text);
    }
}

/// The settings that the check of a URL reads. The real ones would bring the whole deliverer.
mod options {
    #[derive(Default)]
    pub struct NetworkAccess {
        pub allow_http: bool,
        pub allow_low_ports: bool,
    }
}

libfuzzer_sys::fuzz_target!(|text: &str| {
    printed::check(text);
    requested::check(text);
});
