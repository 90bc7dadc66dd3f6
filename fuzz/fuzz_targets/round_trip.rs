//! A decoded message encodes to bytes that decode to the same message.

#![no_main]

use bytes::{Bytes, BytesMut};
use libfuzzer_sys::fuzz_target;
use waljet_pgoutput::{BlockMessage, PgOutputMessage, ReplicationMessage, StandbyStatusUpdate};

fuzz_target!(|input: &[u8]| {
    let data = Bytes::copy_from_slice(input);
    if let Ok(message) = PgOutputMessage::decode(data.clone()) {
        let again = message.to_bytes().expect("a decoded message can be encoded");
        assert_eq!(again.len(), data.len());
        assert_eq!(PgOutputMessage::decode(again), Ok(message));
    }
    // The relay keeps a streamed change in this form until its commit.
    if let Ok(BlockMessage::Change(xid, message)) = BlockMessage::decode(data.clone()) {
        let kept = message.to_bytes().expect("a decoded message can be encoded");
        assert_eq!(kept.len() + size_of_val(&xid), data.len());
        assert_eq!(PgOutputMessage::decode(kept), Ok(message));
    }
    let mut out = BytesMut::new();
    if let Ok(message) = ReplicationMessage::decode(data.clone()) {
        message.encode(&mut out);
        assert_eq!(out, data);
    }
    out.clear();
    if let Ok(update) = StandbyStatusUpdate::decode(data.clone()) {
        update.encode(&mut out);
        assert_eq!(out, data);
    }
});
