//! Any bytes give a message or an error.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use waljet_pgoutput::{BlockMessage, PgOutputMessage, ReplicationMessage, StandbyStatusUpdate, StreamMessage};

fuzz_target!(|input: &[u8]| {
    let data = Bytes::copy_from_slice(input);
    let errors = [
        PgOutputMessage::decode(data.clone()).err(),
        StreamMessage::decode(data.clone()).err(),
        BlockMessage::decode(data.clone()).err(),
    ];
    for error in errors.into_iter().flatten() {
        assert!(error.offset <= data.len(), "{error}");
    }
    ReplicationMessage::decode(data.clone()).ok();
    StandbyStatusUpdate::decode(data).ok();
});
