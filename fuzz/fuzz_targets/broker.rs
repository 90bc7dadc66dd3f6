//! Any bytes from a broker give messages or an error. The result is the same whether they arrive in pieces or at once.

#![no_main]

#[allow(dead_code, reason = "the crate uses all of it")]
#[path = "../../crates/jetstream/src/connect/raw_connection/protocol.rs"]
mod protocol;

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use protocol::ServerMessage;

/// Parses complete messages until none is left or one is invalid.
fn taken(input: &mut BytesMut, messages: &mut Vec<ServerMessage>) -> Result<(), String> {
    while let Some(next) = protocol::next(input)? {
        messages.push(next);
    }
    Ok(())
}

fuzz_target!(|input: &[u8]| {
    let Some((cut, input)) = input.split_first() else { return };
    let (mut at_once, mut in_pieces) = (Vec::new(), Vec::new());
    let ended = taken(&mut BytesMut::from(input), &mut at_once);
    let mut buffer = BytesMut::new();
    let pieces = input.chunks(usize::from(*cut).max(1));
    let ended_in_pieces = pieces.map(|piece| {
        buffer.extend_from_slice(piece);
        taken(&mut buffer, &mut in_pieces)
    });
    assert_eq!(ended_in_pieces.collect::<Result<(), String>>(), ended);
    assert_eq!(in_pieces, at_once);
});
