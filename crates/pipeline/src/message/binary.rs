//! Converts values in binary form to PostgreSQL's text form, and the text of a `bytea` to its bytes.
//!
//! The relay requests text. But the server cannot send a row whose text is longer than 1 GB. For such a row, the relay
//! reconnects and requests binary values, for all rows of that connection. So only the types that ids, keys, headers
//! and payloads can have are supported here.

use std::borrow::Cow;

use waljet_pgoutput::Oid;

/// The supported built-in types: `pg_type.oid`.
pub const TYPES: [u32; 13] = [BOOL, BYTEA, CHAR, NAME, INT8, INT2, INT4, TEXT, JSON, BPCHAR, VARCHAR, UUID, JSONB];

const BOOL: u32 = 16;
const BYTEA: u32 = 17;
const CHAR: u32 = 18;
const NAME: u32 = 19;
const INT8: u32 = 20;
const INT2: u32 = 21;
const INT4: u32 = 23;
const TEXT: u32 = 25;
const JSON: u32 = 114;
const BPCHAR: u32 = 1042;
const VARCHAR: u32 = 1043;
const UUID: u32 = 2950;
const JSONB: u32 = 3802;

/// Types from here on are user-defined. Only enums are supported, whose binary form is their label.
const FIRST_USER_DEFINED: u32 = 16_384;

/// Returns the text of a value; `None` if the type is not supported, or the bytes are invalid.
#[must_use]
pub fn text(type_oid: Oid, value: &[u8]) -> Option<Cow<'_, [u8]>> {
    let integer = |value: i64| Some(value.to_string().into_bytes().into());
    match type_oid.0 {
        CHAR | NAME | TEXT | JSON | BPCHAR | VARCHAR | FIRST_USER_DEFINED.. => Some(value.into()),
        BOOL => Some(Cow::Borrowed(if value.first()? == &0 { b"f" } else { b"t" })),
        INT2 => integer(i16::from_be_bytes(value.try_into().ok()?).into()),
        INT4 => integer(i32::from_be_bytes(value.try_into().ok()?).into()),
        INT8 => integer(i64::from_be_bytes(value.try_into().ok()?)),
        // The first byte is a version number.
        JSONB => (value.first()? == &1).then(|| value[1..].into()),
        UUID => {
            let digits = format!("{:032x}", u128::from_be_bytes(value.try_into().ok()?));
            let parts = [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]];
            Some(parts.join("-").into_bytes().into())
        }
        _ => None,
    }
}

/// Decodes a `bytea` in the `hex` output form, which the session sets.
#[must_use]
pub fn decode_hex(text: &[u8]) -> Option<Vec<u8>> {
    let digits = text.strip_prefix(b"\\x")?;
    // Allocate all space at once: growing would copy a large value again and again.
    let mut bytes = vec![0; digits.len() / 2];
    hex::decode_to_slice(digits, &mut bytes).ok().map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_type_is_the_text_that_the_server_would_send() {
        let shown = |oid, value: &[u8]| text(Oid(oid), value).map(|text| text.to_vec());
        let is = |text: &str| Some(text.as_bytes().to_vec());
        assert_eq!(shown(BOOL, &[1]), is("t"));
        assert_eq!(shown(INT2, &[0xff, 0xfe]), is("-2"));
        assert_eq!(shown(INT4, &[0, 0, 1, 0]), is("256"));
        assert_eq!(shown(INT8, &[0xff; 8]), is("-1"));
        assert_eq!(shown(JSONB, b"\x01{\"a\": 1}"), is("{\"a\": 1}"));
        assert_eq!(shown(UUID, &[0x0a; 16]), is("0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a"));
        assert_eq!(shown(20_000, b"paid"), is("paid"));
        for (oid, value) in [(1700, &b"\0\0"[..]), (INT4, &[1]), (JSONB, &[2]), (BOOL, &[])] {
            assert_eq!(shown(oid, value), None, "{oid}");
        }
    }
}
