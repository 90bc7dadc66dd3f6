//! Parses the header block of a stored message. The server does not validate it, so it may contain any bytes.

/// Returns the names and values of a block in their order. Lines without a colon are left out.
pub fn lines(block: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    block.split(|byte| *byte == b'\n').skip(1).filter_map(|line| {
        let (name, rest) = line.split_at(line.iter().position(|byte| *byte == b':')?);
        Some((name, rest.get(1..)?.trim_ascii()))
    })
}

/// Returns the first value of a header, if it is UTF-8. The other headers need not be.
#[must_use]
pub fn value<'a>(block: &'a [u8], name: &str) -> Option<&'a str> {
    lines(block).find(|(found, _)| *found == name.as_bytes()).and_then(|(_, value)| std::str::from_utf8(value).ok())
}

/// Returns all headers as text. What is not UTF-8 is read as Latin-1, so that different ids stay different.
#[must_use]
pub fn parse(block: &[u8]) -> Vec<(String, String)> {
    let text = |bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.iter().copied().map(char::from).collect(),
    };
    lines(block).map(|(name, value)| (text(name), text(value))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_keep_their_order_and_latin_1_is_read() {
        let found = parse(b"NATS/1.0\r\nUser: M\xfcller\r\nA: b: c\r\nodd\r\nA: \r\n\r\n");
        let own = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(found, [own("User", "M\u{fc}ller"), own("A", "b: c"), own("A", "")]);
        assert!(parse(b"").is_empty());
    }

    #[test]
    fn a_header_is_found_between_any_bytes() {
        for seed in 0..5000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let id = random.u64(..).to_string();
            let mut noise = || -> Vec<u8> {
                let byte = |random: &mut fastrand::Rng| match random.u8(..3) {
                    0 => b"\r\n: \t"[random.usize(..5)],
                    _ => random.u8(..),
                };
                (0..random.usize(..80)).map(|_| byte(&mut random)).collect()
            };
            let line = format!("\r\nNats-Msg-Id: {id}\r\n").into_bytes();
            let block = [b"NATS/1.0\r\n".to_vec(), noise(), line, noise()].concat();
            assert_eq!(value(&block, "Nats-Msg-Id"), Some(id.as_str()), "seed {seed}");
            let all = parse(&block);
            assert!(
                all.iter().all(|(name, value)| !name.contains([':', '\n']) && !value.contains('\n')),
                "seed {seed}"
            );
            assert!(all.contains(&("Nats-Msg-Id".to_owned(), id)), "seed {seed}");
        }
    }
}
