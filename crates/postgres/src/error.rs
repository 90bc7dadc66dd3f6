//! The codes of this crate's faults (structured errors), their explanations for the manual, and helpers that build
//! faults. `connect/server_error.rs` maps the errors of the server to these codes.
//!
//! After a `Code::retry` or a `Code::outage`, the operation is repeated. After a `Code::halt`, the work stops.

use std::{fmt, io};

use waljet_fault::{Code, Fault, Hint};
pub use waljet_pipeline::error::{
    CATCH_UP, PUBLICATION_MISSING, SLOT_ACTIVE, SLOT_INVALIDATED, SLOT_MISSING, SLOT_MOVED, WAL_BEHIND, WAL_REMOVED,
};
pub(crate) use waljet_schema::SCHEMA_NEWER;
pub use waljet_schema::SCHEMA_OLDER;

use crate::sql::quote_ident;

/// The connection options are not valid.
pub(crate) const CONNECT_OPTIONS: Code = Code::halt("postgres-options");
/// No address responded.
pub const UNREACHABLE: Code = Code::outage("postgres-unreachable");
/// The server starts, stops or recovers.
pub const UNAVAILABLE: Code = Code::outage("postgres-unavailable");
/// The connection ended.
pub const CONNECTION_LOST: Code = Code::outage("postgres-connection-lost");
/// The server sent nothing for too long.
pub const SILENT: Code = Code::outage("postgres-silent");
/// The address leads to a connection pooler instead of PostgreSQL.
pub const POOLER: Code = Code::halt("postgres-pooler");
/// The TLS session could not be started, or the server could not be verified.
pub const TLS: Code = Code::halt("postgres-tls");
/// The server rejected the role or its password.
pub const AUTHENTICATION: Code = Code::halt("postgres-authentication");
/// The server requires an authentication method that waljet does not support.
pub(crate) const AUTHENTICATION_METHOD: Code = Code::halt("postgres-authentication-method");
/// The role lacks a privilege.
pub const PRIVILEGE: Code = Code::halt("postgres-privilege");
/// A role does not exist.
pub(crate) const ROLE_MISSING: Code = Code::halt("postgres-role-missing");
/// Row-level security hides rows from the role.
pub const ROW_SECURITY: Code = Code::halt("postgres-row-security");
/// The database does not exist.
pub(crate) const DATABASE_MISSING: Code = Code::halt("postgres-database-missing");
/// The server's version is not supported.
pub const VERSION: Code = Code::halt("postgres-version");
/// The server is a standby that cannot decode.
pub const STANDBY: Code = Code::halt("postgres-standby");
/// `wal_level` is too low.
pub(crate) const WAL_LEVEL: Code = Code::halt("postgres-wal-level");
/// All connections or WAL senders are in use.
pub(crate) const TOO_MANY_CONNECTIONS: Code = Code::retry("postgres-too-many-connections");
/// All replication slots are in use.
pub(crate) const SLOTS_EXHAUSTED: Code = Code::retry("postgres-slots-exhausted");
/// The server does not support the operation.
pub(crate) const UNSUPPORTED: Code = Code::halt("postgres-unsupported");
/// The server sent a message that the protocol does not allow at this point.
pub const PROTOCOL: Code = Code::retry("postgres-protocol");
/// Any other error of the server.
pub const SERVER: Code = Code::retry("postgres-server-error");
/// Timers cannot be moved into the outbox.
pub const TIMERS: Code = Code::retry("timers-blocked");
/// The outbox table has rejected the event of a timer.
pub const TIMER_REFUSED: Code = Code::retry("timer-refused");
/// The name is not allowed for a slot.
pub const SLOT_NAME: Code = Code::halt("slot-name");
/// The slot is not a `pgoutput` slot.
pub(crate) const SLOT_PLUGIN: Code = Code::halt("slot-plugin");
/// The slot belongs to another database.
pub const SLOT_DATABASE: Code = Code::halt("slot-database");
/// The slot decodes prepared transactions.
pub(crate) const SLOT_TWO_PHASE: Code = Code::halt("slot-two-phase");
/// The server waits for a standby before it sends events.
pub(crate) const SLOT_WAITS: Code = Code::retry("slot-waits-for-standby");
/// A committed transaction is not visible yet, so its events wait.
pub(crate) const TRANSACTION_NOT_VISIBLE: Code = Code::retry("transaction-not-visible");
/// PostgreSQL would count the relay as a synchronous standby, so it does not stream.
pub(crate) const SYNCHRONOUS_STANDBY: Code = Code::retry("synchronous-standby-wildcard");
/// An old transaction delays the creation of the slot.
pub(crate) const SLOT_BLOCKED: Code = Code::retry("slot-blocked");
/// A step waits for an open transaction that has written to the outbox.
pub(crate) const OPEN_TRANSACTION: Code = Code::retry("outbox-transaction-open");
/// A slot cannot be moved back.
pub(crate) const SLOT_ADVANCE: Code = Code::halt("slot-advance");
/// A replay should start before the WAL that the slot keeps.
pub const REPLAY_WINDOW: Code = Code::halt("replay-window");
/// A replay from the table did not finish.
pub const REPLAY_TABLE: Code = Code::halt("replay-table");
/// The last position could not be confirmed.
pub(crate) const UNCONFIRMED: Code = Code::retry("close-unconfirmed");
/// The table does not exist.
pub const TABLE_MISSING: Code = Code::halt("table-missing");
/// More tables match the patterns than a relay reads.
pub const TABLE_LIMIT: Code = Code::halt("table-limit");
/// The functions that write logical messages use another prefix.
pub(crate) const MESSAGE_PREFIX: Code = Code::halt("message-prefix");
/// The text of a row is longer than the server can send.
pub(crate) const ROW_TOO_LONG: Code = Code::retry("row-too-long");
/// Rows of this kind of table are not in the WAL.
pub(crate) const TABLE_KIND: Code = Code::halt("table-kind");
/// Mapped columns do not exist.
pub const COLUMN_MISSING: Code = Code::halt("column-missing");
/// The zone of a `timestamp` column is needed, but not known.
pub(crate) const TIME_ZONE: Code = Code::halt("time-zone");
/// A polled table does not reliably contain the transactions of its rows.
pub(crate) const POLL_XID: Code = Code::halt("poll-xid");
/// A polled table does not reliably contain the order of its rows.
pub const POLL_SEQUENCE: Code = Code::halt("poll-sequence");
/// Others may delete from a polled table.
pub(crate) const POLL_DELETE: Code = Code::halt("poll-delete");
/// A mapped column is not sent, or cannot be used.
pub(crate) const COLUMN_UNPUBLISHED: Code = Code::halt("column-unpublished");
/// New tables or columns would stop a PostgreSQL subscriber.
pub const SUBSCRIBER: Code = Code::halt("postgres-subscriber");
/// The publication does not contain the table.
pub(crate) const PUBLICATION_TABLE: Code = Code::halt("publication-table");
/// The publication does not publish inserts.
pub(crate) const PUBLICATION_INSERT: Code = Code::halt("publication-insert");
/// The publication sends the rows under another table's name.
pub(crate) const PUBLICATION_ROOT: Code = Code::halt("publication-root");

/// All codes of this crate: what each one means, and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        CONNECT_OPTIONS,
        "The connection URL or a connection setting is not valid. The usual cause is a typo, or a special character \
         that is not percent-encoded. Correct the part of [postgres] that the message names.",
    ),
    (
        UNREACHABLE,
        "PostgreSQL did not respond in time at any of its addresses. Usually the server is down, or the address is \
         wrong or blocked. Check the host, the port and the firewall.",
    ),
    (
        UNAVAILABLE,
        "The server is not accepting work. It is usually starting, stopping or recovering. waljet retries \
         automatically. If the error persists, check the server's log.",
    ),
    (
        CONNECTION_LOST,
        "The connection to the server was lost, usually because of a restart, a failover or a network fault. waljet \
         reconnects and resumes from the last confirmed position. If this happens often, check the server's log.",
    ),
    (
        SILENT,
        "The server did not respond in time: a request timed out, or the replication connection received nothing for \
         a whole wal_sender_timeout although waljet requested a reply. The usual cause is a network fault or an \
         overloaded server. waljet reconnects automatically. If the error persists, check the network and the \
         server's load.",
    ),
    (
        POOLER,
        "The server did not accept a replication connection. The configured address leads to a connection pooler \
         that does not pass replication connections through, such as an older PgBouncer. Configure the address of \
         PostgreSQL itself, or [poll the table](polling.md).",
    ),
    (
        TLS,
        "The TLS session with PostgreSQL could not be established, so waljet has sent no password and no data. Either \
         the server does not offer TLS, its certificate is not valid, or it rejected the client certificate. The \
         message says what was expected and what was found. Correct the setting or the certificate that the hint \
         names.",
    ),
    (
        AUTHENTICATION,
        "The login to PostgreSQL failed. Either the server rejected the role, the password, the client certificate or \
         the client's address, or it requires a password and none is configured. Check these settings and \
         pg_hba.conf. If the password is in a file, waljet reads the file again for each connection.",
    ),
    (
        AUTHENTICATION_METHOD,
        "The server requested an authentication method that waljet does not support, such as GSSAPI. The method comes \
         from the role's line in pg_hba.conf. Use scram-sha-256, cert, md5, password, peer or trust for this role.",
    ),
    (
        PRIVILEGE,
        "The role that waljet connects as lacks a privilege, usually because the objects were created by another \
         role. Run the statement in the hint, or have a superuser run the command in the hint. `waljet init \
         --grant-to ROLE` grants everything that the relay needs.",
    ),
    (
        ROLE_MISSING,
        "`waljet init` was asked to grant privileges to a role that does not exist. Either the name is misspelled, or \
         the role has not been created. Create the role with the statement in the hint, and run the command again.",
    ),
    (
        ROW_SECURITY,
        "The relay might miss rows of a table that it reads. Row-level security is enabled for the table, and a \
         policy may hide rows from the relay's role. Run the statement in the hint, which lets the role see all rows.",
    ),
    (
        SCHEMA_NEWER,
        "This binary is too old for the database schema `waljet`. A newer version of waljet has upgraded a part of \
         the schema, or the database uses a feature of the schema that this binary does not know. Run the version \
         that the message names, or a later version.",
    ),
    (
        SCHEMA_OLDER,
        "A part of the database schema `waljet` is older than this binary. Run `waljet init` from this release, as the \
         role that owns the part. Add `--consumer --database URL` for a consumer's separate database. A command fails \
         with this error. A long-running process waits without taking over, is not ready, and continues by itself \
         after the upgrade.",
    ),
    (
        DATABASE_MISSING,
        "The database does not exist on this server. Usually its name is misspelled. Correct the name in the URL, or \
         create the database.",
    ),
    (VERSION, "The server's version is not supported. waljet needs PostgreSQL 14 or later. Upgrade the server."),
    (
        STANDBY,
        "The server is a standby and cannot do what waljet needs, for example decode its WAL. Usually the URL names a \
         replica, or a failover has changed the roles. Connect to the primary, or list all hosts in the URL.",
    ),
    (
        WAL_LEVEL,
        "Logical decoding is not enabled, because PostgreSQL's setting `wal_level` is not `logical`. PostgreSQL 19 \
         also accepts `replica`. Set it to `logical`, and restart the server. If you cannot change the setting, [poll \
         the table](polling.md).",
    ),
    (
        TOO_MANY_CONNECTIONS,
        "PostgreSQL rejected a new connection, because all connections or WAL senders are in use. End idle sessions, \
         or raise the limit that the hint names: max_connections, max_wal_senders, or the CONNECTION LIMIT of the \
         role or the database.",
    ),
    (
        SLOTS_EXHAUSTED,
        "A replication slot could not be created, because all slots are in use. Raise max_replication_slots, or drop \
         an unused slot. Even an inactive slot may hold the only copy of unsent events, and may belong to another \
         program.",
    ),
    (
        UNSUPPORTED,
        "The server does not support an operation that waljet requested, usually because of its version or a \
         restriction of a managed service. See PostgreSQL's text in the message for the reason.",
    ),
    (
        PROTOCOL,
        "The server sent a message that the replication protocol does not allow at this point. The usual cause is a \
         proxy or pooler between waljet and PostgreSQL. If the error persists, connect to PostgreSQL directly.",
    ),
    (
        SERVER,
        "PostgreSQL reported an error for which waljet has no code of its own. The message contains PostgreSQL's text \
         and the SQLSTATE, which identify the cause. If the error persists, look up the SQLSTATE in PostgreSQL's \
         manual, and check the server's log.",
    ),
    (
        TIMERS,
        "The relay cannot move due [timers](sql.md#timers-with-a-custom-outbox-table) into the outbox. The timers wait, and \
         other events are still published. Usually a privilege is missing, or the outbox has a column that a timer \
         cannot fill. Do what the hint says. The relay notices the fix within seconds.",
    ),
    (
        TIMER_REFUSED,
        "A timer is due, but the outbox table has [rejected its event](sql.md#late-timers), usually \
         because of a constraint or a trigger. The relay retries this timer, and other timers still fire. Run `waljet \
         trace ID` to see the error, and fix its cause.",
    ),
    (
        SLOT_NAME,
        "The slot name is not valid. A slot name may contain only lower-case letters, digits and underscores, and at \
         most 63 characters. Choose another name.",
    ),
    (
        SLOT_MISSING,
        "The replication slot does not exist. Either it was never created, or it was dropped or lost in a failover. \
         If the relay has never run, create the slot with `waljet init`. If the relay has run before, no slot can \
         send the events since its last position, and `waljet run` exits with 4. In that case, run `waljet repair \
         --yes`, which creates a new slot and publishes the missing events from the outbox table.",
    ),
    (
        SLOT_ACTIVE,
        "Another session is reading the replication slot or, with polling, another relay holds the lease. This is \
         normal for a second relay, which waits as a standby until the first relay ends. Otherwise end the other \
         session, or wait: PostgreSQL detects a dead reader within `wal_sender_timeout`.",
    ),
    (
        POLL_XID,
        "A polling relay cannot reliably find new rows. It finds them by a column with their transaction id \
         (`outbox.columns.xid`), and a trigger corrects the id if an INSERT supplies its own value. Either the column \
         or the trigger is missing. If the column is missing, add it with the statement in the hint, or correct \
         `outbox.columns.xid`. If the trigger is missing, create it with `waljet init`. `waljet verify` finds rows \
         that the relay missed without the trigger, and `waljet init --backfill` publishes them. If an INSERT gets \
         this code as a warning, the trigger has corrected the id, and the event is published.",
    ),
    (
        POLL_SEQUENCE,
        "A polling relay could publish the events of one aggregate in the wrong order. It orders transactions with the \
         `waljet_commit` trigger, and their rows by the column that `outbox.columns.sequence` names. Either the trigger \
         is missing, or the column does not meet one of the [conditions for polling](polling.md#table-requirements). For \
         example, the sequence must not be behind the values in the table. Run the command in the hint.",
    ),
    (
        POLL_DELETE,
        "A polling relay could lose events without noticing: a row that is deleted before the relay has read it is \
         never published. A role other than the relay's may delete from the outbox table or truncate it. Run the \
         REVOKE statements in the hint. To remove old rows, let the relay delete them with `retention.mode`.",
    ),
    (
        SLOT_PLUGIN,
        "The slot named in `postgres.slot` is a physical slot, or its output plugin is not pgoutput. Usually another \
         program has created it. Choose another slot name, or drop the slot. Before you drop it, consider that it may \
         hold the only copy of unsent events, and may belong to another program.",
    ),
    (
        SLOT_DATABASE,
        "The slot belongs to another database. Slot names are unique across a whole server, so two databases cannot \
         use the same name. Connect to the slot's database, or choose another slot name.",
    ),
    (
        SLOT_TWO_PHASE,
        "The slot sends transactions when they are prepared, even if they are rolled back later, because it was \
         created with the option `two_phase`. Drop the slot, and create it again with `two_phase` off. Before you \
         drop it, consider that it may hold the only copy of unsent events, and may belong to another program.",
    ),
    (
        SLOT_INVALIDATED,
        "PostgreSQL has invalidated the slot, so the slot cannot send some events. Usually the relay was stopped for \
         so long that PostgreSQL removed WAL that the slot still needed. A slot that was copied to a standby just \
         before a failover can also be unable to decode the last transactions. Run `waljet repair --yes`, which \
         publishes these events from the outbox table and continues with a new slot.",
    ),
    (
        SLOT_MOVED,
        "The slot is ahead of the last position that the relay stored (its checkpoint), so the events between the two \
         positions were not published. Either another program read or advanced the slot, or somebody dropped the slot \
         and created it again. Find out who did this. Then run `waljet repair --yes` to publish these events from the \
         table, or `waljet run --accept-gap` to continue without them.",
    ),
    (
        SLOT_WAITS,
        "PostgreSQL holds events back until a standby has received them, so that a failover loses no published event. \
         It does this if the relay's slot is synchronized to standbys. The setting `synchronized_standby_slots` names \
         the standby's slot, and nothing is reading that slot. Start the standby, or remove its slot from the \
         setting.",
    ),
    (
        TRANSACTION_NOT_VISIBLE,
        "PostgreSQL has sent a commit, but other sessions cannot see the transaction yet. The relay holds its events \
         and all later ones back, so that consumers find the rows that were committed with them. The commit is \
         usually waiting for a synchronous standby: `pg_stat_activity` then shows the wait event `SyncRep` for the \
         session with this `backend_xid`. Start the standby, or remove it from `synchronous_standby_names`. To \
         publish without waiting, set `postgres.wait_until_visible = false`.",
    ),
    (
        SYNCHRONOUS_STANDBY,
        "`synchronous_standby_names` contains `*`, which also matches the relay. PostgreSQL would report commits as \
         replicated as soon as the relay has confirmed them, although the relay stores no copy of the database. So the \
         relay does not stream, and its slot retains WAL. It continues by itself when the setting changes. List the \
         standbys by name. In strict synchronous mode, Patroni sets `*` until a standby is available again. If the \
         setting has to stay, set `postgres.source = \"poll\"`.",
    ),
    (
        SUBSCRIBER,
        "A publication `FOR ALL TABLES` or `FOR TABLES IN SCHEMA` would include the tables or columns that waljet has \
         to create, and a slot exists through which a PostgreSQL subscriber may read it. A subscriber stops at the \
         first change to a table or column that it lacks, so waljet has not created them. Run the SQL that the hint \
         names on each subscriber, and then on this database as the role that runs `waljet init`. If the slot's reader \
         is not PostgreSQL, run the SQL only on this database.",
    ),
    (
        SLOT_BLOCKED,
        "The creation of the slot is blocked by an open transaction. PostgreSQL creates a slot only after all older \
         transactions have ended, including those in other databases. Wait for the transaction that the message \
         names, or end it. `waljet init` and `waljet slot create` time out after two minutes, and all other commands \
         after an hour. After a timeout, run the command again.",
    ),
    (
        OPEN_TRANSACTION,
        "A backfill or a repair is waiting for a transaction that has written to an outbox table and is still open. \
         waljet needs all of the transaction's rows before it can read the table. Wait for the session that the \
         message names, or end it.",
    ),
    (
        SLOT_ADVANCE,
        "`waljet slot advance` was given a position before the slot's confirmed position. A slot can only move \
         forward. Choose a position after the current one, which `waljet slot show` prints.",
    ),
    (
        CATCH_UP,
        "A catch-up, which publishes the events of a lost slot from the outbox table, started but did not finish. \
         Events may be missing from the stream. Usually the relay lost a connection or was stopped. An automatic \
         catch-up also stops with this code if no column shows the order of an aggregate's rows. If the relay only \
         lost a connection, it repeats the catch-up automatically. If the relay has exited, run `waljet repair --yes` \
         again, or just start the relay if `postgres.on_gap` is \"catch-up\". Events that are already stored are not \
         sent again.",
    ),
    (
        REPLAY_WINDOW,
        "The replay would start before the oldest event that is still available. Either PostgreSQL no longer keeps \
         that WAL for the slot, or the events have expired from the stream and from the relay's journal of published \
         events. Choose a later position, or replay from the outbox table by time, with `waljet replay --since`. To \
         keep WAL for longer in the future, set `replay.window`.",
    ),
    (
        REPLAY_TABLE,
        "A replay from the outbox table or the journal stopped before its end, usually because it lost its \
         connection. To resume it, run `waljet replay` again with `--run` and the name that the replay printed. \
         Events that are already stored are not published again.",
    ),
    (
        WAL_BEHIND,
        "PostgreSQL's WAL ends before the position that this relay has confirmed. The relay stops, because it would \
         skip new events if it resumed from its old position. The database was restored from a backup, or lost WAL in \
         a failover. The events that the database lost are still in the stream. Run `waljet repair --yes` to publish \
         the events that the database has and the stream lacks.",
    ),
    (
        WAL_REMOVED,
        "Events are missing from the slot, because the server removed a WAL file that the slot needs. Usually the \
         slot fell further behind than `max_slot_wal_keep_size` allows. Run `waljet repair --yes`, which publishes \
         the events from the table and continues with a new slot.",
    ),
    (
        UNCONFIRMED,
        "The relay could not confirm its last position to PostgreSQL, usually because the connection was closed \
         first. No action is needed: PostgreSQL will send some events again, and waljet recognizes them as \
         duplicates.",
    ),
    (
        TABLE_MISSING,
        "An outbox table does not exist in this database. Either its name is wrong, or it has not been created. If \
         the name is wrong, correct `outbox.table`. If `outbox.preset` is \"waljet\", create the table with `waljet \
         init`. A table with another layout must be created by the program that writes to it.",
    ),
    (
        TABLE_LIMIT,
        "More than 1,000 tables match the patterns in `outbox.table` and `[[outbox.tables]]`. A running relay keeps \
         publishing the tables that it has, and the events of the others wait. Divide the tables among several relays, \
         each with its own pattern, slot and stream.",
    ),
    (
        ROW_TOO_LONG,
        "PostgreSQL cannot send a row as text, because the text would be longer than 1 GB. The usual cause is a huge \
         `bytea` value, whose text is twice as long as the value. The relay reconnects and requests the values in \
         binary format. Usually this works: the event goes to the dead-letter queue, because no message can be that \
         large, and the relay continues. If waljet does not know the binary format of a column that it needs, the \
         relay publishes nothing more. Only in that case, skip the transaction with `waljet slot advance`. This also \
         skips all other events of the transaction.",
    ),
    (
        MESSAGE_PREFIX,
        "The relay would ignore the events that the SQL function `waljet.emit` writes, because the function uses a \
         different prefix than `outbox.message_prefix`. Run the statement in the hint, or change the key.",
    ),
    (
        TABLE_KIND,
        "PostgreSQL does not send the outbox's rows to the slot. Either the configured outbox is a view, a foreign \
         table, an unlogged table or a temporary table, or inserts go to [child tables](messages.md#child-tables). Use \
         an ordinary or a partitioned table.",
    ),
    (
        TIME_ZONE,
        "A column of the outbox table has the type `timestamp`, so its values do not say in which time zone they are. \
         The database's default zone is not UTC, so they may be local times or UTC. waljet does not guess, because it \
         would select the wrong rows. Set [`outbox.time_zone`](messages.md#time-zones).",
    ),
    (
        COLUMN_MISSING,
        "The outbox table lacks columns that `[outbox.columns]` or `outbox.preset` names. Usually the table has a \
         different layout than the preset, or a column was renamed. Correct the configuration, or add the columns to \
         the table.",
    ),
    (
        COLUMN_UNPUBLISHED,
        "The relay needs a column of the outbox table that PostgreSQL never sends. Either the column is generated, or \
         the publication's column list omits it. Correct the publication, or specify another column in \
         `[outbox.columns]`.",
    ),
    (
        PUBLICATION_MISSING,
        "The publication does not exist, or did not exist yet at the slot's position in the WAL. PostgreSQL skips the \
         rows that were written while the publication was missing, and never sends them later. Create the publication \
         with `waljet init`. If the slot existed while the publication was missing, the relay exits with 4. In that \
         case, run `waljet repair --yes` to publish the skipped rows from the table. If you take over another \
         program's slot, specify that program's publication with `--publication`, as the hint says.",
    ),
    (
        PUBLICATION_TABLE,
        "PostgreSQL silently skips the rows of the outbox table, because the publication does not contain the table. \
         Add the table with `ALTER PUBLICATION`. The section of the code `publication-changed` explains what happens \
         to the skipped rows.",
    ),
    (
        PUBLICATION_INSERT,
        "PostgreSQL sends no events, because the publication does not publish inserts. Set `publish = 'insert'` with \
         `ALTER PUBLICATION`.",
    ),
    (
        PUBLICATION_ROOT,
        "The publication sends the outbox's rows under the name of another table in the same partition tree. This \
         happens if the outbox table is partitioned or is a partition. Set `publish_via_partition_root` for the \
         publication, or specify the other table in `outbox.table`.",
    ),
];

/// The hint for an authentication method that waljet does not support.
pub(crate) const METHODS: &str = "use scram-sha-256 or cert in the pg_hba.conf line for this role";

/// Returns the fault for a login without channel binding, although it is required.
pub(crate) fn unbound() -> Fault {
    let what = "the server does not bind the password to the TLS session, but channel_binding=require is set";
    Fault::new(AUTHENTICATION, what).hint(
        "channel binding needs TLS, a scram-sha-256 line in pg_hba.conf, and a server certificate signed with \
               SHA-256 or SHA-384",
    )
}

/// Returns the fault for a server on another machine that asks for the password in clear text without TLS.
pub(crate) fn exposed_password() -> Fault {
    let what = "the server asks for the password in clear text, but the connection to it is not encrypted";
    Fault::new(TLS, what).hint(
        "set ssl = on on the server, or use scram-sha-256 in pg_hba.conf; if the network is trusted, set \
         sslmode=disable",
    )
}

/// Returns the fault for a confirmed LSN that the server's WAL does not contain, as after a restore.
#[must_use]
/// Returns the fault for a connection option that is not valid.
pub(crate) fn invalid(message: impl Into<String>) -> Fault {
    Fault::new(CONNECT_OPTIONS, message)
}

/// Sets the hint of a fault, if it has this code.
pub(crate) fn hint_for(code: Code, fault: Fault, hint: impl Into<Hint>) -> Fault {
    if fault.code == code { fault.hint(hint) } else { fault }
}

/// Adds a hint with the missing privileges, if that is the fault. `table` is SQL.
pub(crate) fn hint_grant(fault: Fault, privileges: &str, table: &str, role: &str) -> Fault {
    hint_for(PRIVILEGE, fault, format!("GRANT {privileges} ON {table} TO {};", quote_ident(role)))
}

/// Adds a hint with the grants for tables in schema `waljet`. `tables` is SQL.
pub(crate) fn hint_own_tables(fault: Fault, privileges: &str, tables: &str, role: &str) -> Fault {
    let role = quote_ident(role);
    let grants = format!("GRANT USAGE ON SCHEMA waljet TO {role}; GRANT {privileges} ON {tables} TO {role};");
    fault.hint(grants).asking_for(waljet_fault::Remedy::Grant)
}

/// Returns the fault of a role that lacks some of these privileges on tables of schema `waljet`.
pub(crate) fn not_granted(code: Code, privileges: &[&str], tables: &str, role: &str) -> Fault {
    let verb = if privileges == READ { "read" } else { "read and write" };
    let fault = Fault::new(code, format!("the role {role:?} may not {verb} {tables}"));
    hint_own_tables(fault, &privileges.join(", "), tables, role)
}

/// The privileges of a command that only reads.
pub(crate) const READ: &[&str] = &["SELECT"];

/// Returns the fault for a failed read or write.
pub(crate) fn lost(context: &str, error: io::Error) -> Fault {
    Fault::new(CONNECTION_LOST, format!("could not {context}")).cause(error)
}

/// Returns the fault for a step that took too long.
pub(crate) fn timed_out(context: &str, limit: std::time::Duration) -> Fault {
    Fault::new(SILENT, format!("could not {context} within {} s", limit.as_secs_f32()))
}

/// Returns the fault for bytes that the protocol does not allow at this point.
pub(crate) fn protocol(found: impl fmt::Display) -> Fault {
    Fault::new(PROTOCOL, format!("the server broke the protocol: {found}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_is_listed_once_with_a_text() {
        let mut codes: Vec<_> = CODES.iter().map(|(code, _)| code.name()).collect();
        codes.sort_unstable();
        let listed = codes.len();
        codes.dedup();
        assert_eq!(codes.len(), listed);
        assert!(CODES.iter().all(|(_, text)| text.ends_with('.')));
    }
}
