//! Extracts the backtrace from a handler's error, and shortens it so that it can be stored with the failed attempt.

use std::error::Error;

use waljet_engine::rules::MAX_STACK_CHARS;

/// Stands for frames that are left out.
const ELLIPSIS: &str = "      ...\n";

/// Parts of the paths of the standard library and of dependencies.
const LIBRARY_PATHS: [&str; 4] = ["/rustc/", "/rustlib/", "/registry/src/", "/git/checkouts/"];

/// Returns the backtrace of an error of `anyhow`, which captures one with `RUST_BACKTRACE=1` or `RUST_LIB_BACKTRACE=1`.
/// Stable Rust has no way to ask an error for its backtrace, so it is cut from the end of the error's `Debug` output.
pub(super) fn backtrace(error: &(dyn Error + 'static)) -> Option<String> {
    let printed = format!("{error:?}");
    let (_, frames) = printed.rsplit_once("\n\nStack backtrace:\n")?;
    Some(truncated(frames))
}

/// Shortens a backtrace to the protocol's limit. Library frames are dropped first, and outer frames before inner ones.
fn truncated(backtrace: &str) -> String {
    let mut frames: Vec<String> = Vec::new();
    for line in backtrace.split_inclusive('\n') {
        match frames.last_mut() {
            Some(frame) if line.trim_start().starts_with("at ") => frame.push_str(line),
            _ => frames.push(line.to_owned()),
        }
    }
    // Give the available space to the service's own frames first. Each frame also reserves room for an ellipsis.
    let mut by_priority: Vec<&mut String> = frames.iter_mut().collect();
    by_priority.sort_by_key(|frame| LIBRARY_PATHS.iter().any(|path| frame.contains(path)));
    let mut remaining = MAX_STACK_CHARS - ELLIPSIS.len();
    for frame in by_priority {
        match remaining.checked_sub(frame.len() + ELLIPSIS.len()) {
            Some(rest) => remaining = rest,
            None => ELLIPSIS.clone_into(frame),
        }
    }
    frames.dedup_by(|next, frame| next == ELLIPSIS && frame == ELLIPSIS);
    frames.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_backtrace_keeps_the_frames_of_the_service() {
        let library = "   1: orm::query\n             at /cargo/registry/src/orm/lib.rs:7:1\n".repeat(100);
        let own = "   2: shop::bill\n             at ./src/main.rs:7:1\n";
        let stack = truncated(&[&library, own, &library].concat());
        assert!(stack.len() <= MAX_STACK_CHARS && stack.starts_with("   1: orm::query"), "{stack}");
        assert!(stack.ends_with(&[ELLIPSIS, own, ELLIPSIS].concat()), "{stack}");
    }
}
