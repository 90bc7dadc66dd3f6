/** The settings by which the server notices that the machine of a worker has vanished. */

/** Returns the statement for a new connection. A pooler tells a `pid` of its own, so its shared sessions get nothing. */
export function askForKeepalives(pid: number): string {
  // A user timeout would override the operator's keepalives.
  return `SELECT set_config(name, wanted, false) FROM pg_catalog.pg_settings JOIN (VALUES ('tcp_keepalives_idle', '10'),
    ('tcp_keepalives_interval', '5'), ('tcp_keepalives_count', '4'), ('tcp_user_timeout', '30000')) AS ours (name, wanted)
    USING (name) WHERE source = 'default' AND pg_backend_pid() = ${pid} AND (name <> 'tcp_user_timeout' OR NOT EXISTS (
    SELECT FROM pg_catalog.pg_settings WHERE name ~ '^tcp_keepalives_' AND source NOT IN ('default', 'session')))`;
}

/** NULL keeps a value of the operator. */
const LIFT =
  "CASE current_setting('tcp_user_timeout') WHEN '30000' THEN set_config('tcp_user_timeout', NULL, true) END";

/** Our `tcp_user_timeout` would also end a handler that pauses for 30 s in a large result. So a long one lifts it. */
export function allowSlowReading(select: string, timeout: number): string {
  return timeout > 30_000 ? `${select}, ${LIFT}` : select;
}
