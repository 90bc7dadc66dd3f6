//! Asks the server to end a session whose machine has vanished.
//!
//! Such a machine closes no connection. By default, PostgreSQL keeps its sessions and their locks for two hours. The
//! request follows the login and may be refused, since not every server and operating system has these settings.

/// Takes back the user timeout of [`request`], if the session has it. It returns no row.
pub(super) const NO_USER_TIMEOUT: &str = "SELECT WHERE CASE pg_catalog.current_setting('tcp_user_timeout') \
    WHEN '30000' THEN pg_catalog.set_config('tcp_user_timeout', NULL, false) IS NULL END;";

/// Lets the server cancel a request that waits, as soon as its connection has ended: by a signal, a crash or the
/// keepalives. A command of replication does not start that timer, but keeps the one of the statement just before it.
pub(crate) const CANCEL_WITHOUT_CLIENT: &str = "SET client_connection_check_interval = 500; SELECT";

/// How a client reads what the server sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reading {
    /// At once. The session also gets a user timeout, since no keepalive is sent while data is unacknowledged.
    Prompt,
    /// With pauses of any length. A user timeout would end the session when its socket has been full for that long.
    Paused,
}

/// Returns the statement with which the session `pid` ends after 30 s without an answer. It changes no other session.
///
/// The operator's values stay. With any of them, there is no user timeout, which would override the keepalives' count.
pub(super) fn request(pid: i32, reading: Reading) -> String {
    let is_prompt = reading == Reading::Prompt;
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
