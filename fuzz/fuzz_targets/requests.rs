//! The dispatcher refuses a worker's request, or the request is within the limits of the protocol. Whatever workers say, each one gets only
//! the tasks that it has asked for, no event overtakes another one, and only a commit finishes an event.

#![no_main]

libfuzzer_sys::fuzz_target!(|lines: &[u8]| {
    waljet_dispatch::check_requests(lines);
});
