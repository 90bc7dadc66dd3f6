//! How this process appears to an operator.

/// Returns the host and the id of this process, such as `web-2:4711`, for whoever looks at a table or a log.
#[must_use]
pub fn process_name() -> String {
    // Most shells do not export the variable.
    let host = std::env::var("HOSTNAME").or_else(|_| std::fs::read_to_string("/etc/hostname")).unwrap_or_default();
    format!("{}:{}", host.trim(), std::process::id())
}
