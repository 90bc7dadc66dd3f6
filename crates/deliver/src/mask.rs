//! Truncates a response body and redacts secrets from it before it is stored. Error pages often repeat the path of the
//! request, and some repeat its headers.

/// The maximum number of bytes that are stored.
const MAX_KEPT_BYTES: usize = 1024;
/// Any run of this many bytes of a secret is masked: a page may escape some characters, or cut the secret.
const RUN_BYTES: usize = 8;
/// A part of a secret between separators (`/?&=` or a space) is masked even if it is shorter than a run, from this
/// length.
const SHORTEST_PART: usize = 6;
/// How much of a body must be read to recognize a secret that begins in the last stored bytes.
pub(crate) const BODY_PREFIX_BYTES: usize = MAX_KEPT_BYTES + RUN_BYTES;

/// Returns the beginning of a body as text, with secrets replaced by `***`.
pub(crate) fn masked<'a>(body: &[u8], secrets: impl Iterator<Item = &'a [u8]>) -> Box<str> {
    let is_secret = secret_bytes(body, secrets);
    let mut kept = Vec::with_capacity(body.len());
    let mut rest = body;
    // Each span is either all secret or all public.
    for span in is_secret[..body.len().min(MAX_KEPT_BYTES)].chunk_by(|one, next| one == next) {
        let bytes = rest.split_off(..span.len()).unwrap_or_default();
        kept.extend_from_slice(if span[0] { b"***" } else { bytes });
    }
    let mut text = String::from_utf8_lossy(&kept).into_owned();
    // Masks and replacement characters can be longer than what they stand for.
    while text.len() > MAX_KEPT_BYTES {
        text.pop();
    }
    text.into()
}

/// Returns, for each byte of the body, whether it belongs to a secret.
fn secret_bytes<'a>(body: &[u8], secrets: impl Iterator<Item = &'a [u8]>) -> Vec<bool> {
    let mut is_secret = vec![false; body.len()];
    // Every run of `RUN_BYTES` consecutive bytes in any secret.
    let mut runs = Vec::new();
    for secret in secrets.filter(|secret| secret.len() > 1) {
        if body.len() >= RUN_BYTES {
            runs.extend(secret.windows(RUN_BYTES).filter_map(packed_run));
        }
        // A secret or a part of one that is shorter than a run is searched for as a whole.
        let parts = secret.split(|byte| b"/?&= ".contains(byte)).filter(|part| part.len() >= SHORTEST_PART);
        for short in parts.chain([secret]).filter(|part| part.len() < RUN_BYTES) {
            memchr::memmem::find_iter(body, short).for_each(|at| is_secret[at..at + short.len()].fill(true));
        }
    }
    // Slide a window over the body, and mark it wherever it equals one of the runs.
    runs.sort_unstable();
    for (at, run) in body.windows(RUN_BYTES).filter_map(packed_run).enumerate() {
        if runs.binary_search(&run).is_ok() {
            is_secret[at..at + RUN_BYTES].fill(true);
        }
    }
    is_secret
}

/// Packs a run of 8 bytes into an integer, so that runs are cheap to sort and compare.
fn packed_run(run: &[u8]) -> Option<u64> {
    run.try_into().ok().map(u64::from_ne_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kept(body: &[u8]) -> Box<str> {
        let secrets = ["/hooks/T0123/aBcDeFgH12?key=s3cret", "Bearer tok/en+0123456789", "pin", "/"];
        masked(&body[..body.len().min(BODY_PREFIX_BYTES)], secrets.map(str::as_bytes).into_iter())
    }

    #[test]
    fn a_secret_is_masked_whole_escaped_or_cut() {
        for (body, expected) in [
            ("no /hooks/T0123/aBcDeFgH12?key=s3cret here", "no *** here"),
            (r#"{"path":"\/aBcDeFgH12","key":"s3cret"}"#, r#"{"path":"\***","key":"***"}"#),
            ("invalid token 'tok/en+012...'", "invalid token '***...'"),
            ("wrong pin", "wrong ***"),
            ("ok / done", "ok / done"),
        ] {
            assert_eq!(&*kept(body.as_bytes()), expected);
        }
    }

    #[test]
    fn no_part_of_a_secret_is_left_where_the_answer_is_cut() {
        for before in MAX_KEPT_BYTES - 20..MAX_KEPT_BYTES + 2 {
            let text = kept(format!("{}tok/en+0123456789{}", ".".repeat(before), ".".repeat(50)).as_bytes());
            assert!(text.len() <= MAX_KEPT_BYTES && text.bytes().all(|byte| b".*".contains(&byte)), "{text}");
        }
        assert_eq!(kept(&[0xff; 2000]).len(), MAX_KEPT_BYTES / 3 * 3);
    }
}
