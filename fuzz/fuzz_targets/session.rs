//! For any bytes from a database, from the start of a session, the relay continues or returns an error.

#![no_main]

use std::cell::LazyCell;

use libfuzzer_sys::fuzz_target;
use tokio::runtime::{Builder, Runtime};
use waljet_postgres::{ConnectOptions, fuzz::session};

thread_local! {
    static RUNTIME: LazyCell<Runtime> = LazyCell::new(|| Builder::new_current_thread().enable_time().build().expect("a runtime"));
    static OPTIONS: LazyCell<ConnectOptions> =
        LazyCell::new(|| ConnectOptions::parse("postgres://app:secret@db/shop").expect("a database"));
}

fuzz_target!(|input: &[u8]| {
    let ended = RUNTIME.with(|runtime| OPTIONS.with(|options| runtime.block_on(session(input, options))));
    if let Err(fault) = ended {
        // The message must not show the password.
        assert!(!fault.summary().contains("secret") || input.windows(6).any(|part| part == b"secret"));
    }
});
