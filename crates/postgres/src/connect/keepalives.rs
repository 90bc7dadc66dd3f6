//! Enables server-side TCP keepalives, so that the server ends a session whose client machine has vanished.
//!
//! A vanished machine does not close its connections. By default, PostgreSQL keeps such sessions and their locks for
//! two hours. The request is sent after the login and may be rejected, since not every server and operating system has
//! these settings.

/// Resets the `tcp_user_timeout` that [`request`] has set, if any. Returns no row.
pub(super) const NO_USER_TIMEOUT: &str = "SELECT WHERE CASE pg_catalog.current_setting('tcp_user_timeout') \
    WHEN '30000' THEN pg_catalog.set_config('tcp_user_timeout', NULL, false) IS NULL END;";

/// Makes the server cancel a waiting request as soon as its connection has ended, whether by a signal, a crash or the
/// keepalives. The `SELECT` starts the server's check timer, which a following replication command would not do.
pub(crate) const CANCEL_WITHOUT_CLIENT: &str = "SET client_connection_check_interval = 500; SELECT";

/// How a client reads what the server sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadPattern {
    /// At once. The session also gets a user timeout, since no keepalive is sent while data is unacknowledged.
    Prompt,
    /// With pauses of any length. A user timeout would end the session when its socket has been full for that long.
    Paused,
}

/// Returns the statement that makes the server end session `pid` after 30 s without a response. It changes no other
/// session.
///
/// Values that the operator has set are kept. If there are any, `tcp_user_timeout` is not set, because it would
/// override the keepalive count.
pub(super) fn request(pid: i32, read_pattern: ReadPattern) -> String {
    let is_prompt = read_pattern == ReadPattern::Prompt;
    format!(
        "WITH wanted AS (SELECT name, value, source IN ('default', 'session') AS is_free \
           FROM pg_catalog.pg_show_all_settings() JOIN (VALUES ('tcp_keepalives_idle', '10'), \
             ('tcp_keepalives_interval', '5'), ('tcp_keepalives_count', '4'), ('tcp_user_timeout', '30000')) \
           AS own (name, value) USING (name)) \
         SELECT pg_catalog.set_config(name, value, false) FROM wanted \
         WHERE is_free AND pg_catalog.pg_backend_pid() = {pid} \
           AND (name <> 'tcp_user_timeout' OR {is_prompt} AND NOT EXISTS (SELECT FROM wanted WHERE NOT is_free))"
    )
}
