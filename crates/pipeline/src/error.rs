//! The codes of the faults (structured errors) that the pipeline detects itself, and their explanations for operators.
//!
//! A code's constructor sets the default reaction: `retry` later, make the event a `dead_letter`, `halt` until an
//! operator fixes the cause, or stop at a `gap` (events may be missing from the stream).

use waljet_fault::Remedy::Init;
use waljet_fault::{Code, Hint, hint};

/// The warning that accompanies any advice to drop a usable slot. waljet cannot tell who else reads a slot, or whether
/// the service has deleted the rows of its events.
pub const DROP_SLOT_WARNING: &str = "a slot may hold the only copy of unsent events, and may belong to another program";

/// A replication message is not what the protocol describes.
pub const UNDECODABLE: Code = Code::retry("undecodable-message");
/// Replication messages came in an order that the protocol does not allow.
pub const PROTOCOL: Code = Code::retry("broken-protocol");
/// The publisher changes its mode. That makes the sink reopen the stream, although nothing has failed.
pub const MODE_CHANGE: Code = Code::retry("publish-mode-change");
/// A column of a row cannot be read.
pub(crate) const ROW_UNREADABLE: Code = Code::dead_letter("row-unreadable");
/// The message exceeds a size limit. The sink detects most of these, so its crate describes the code.
pub const MESSAGE_TOO_LARGE: Code = Code::dead_letter("message-too-large");
/// A transaction updated a row whose event had already left.
pub(crate) const ROW_UPDATED_LATE: Code = Code::dead_letter("row-updated-late");
/// A logical message with the prefix of events is not an event.
pub(crate) const MESSAGE_UNREADABLE: Code = Code::dead_letter("message-unreadable");
/// A column that every event needs is empty.
pub(crate) const COLUMN_EMPTY: Code = Code::dead_letter("column-empty");
/// A row is due later than its commit.
pub const DUE_LATER: Code = Code::dead_letter("due-later");
/// A column that becomes a header or a part of the subject has a control character.
pub(crate) const CONTROL_CHARACTER: Code = Code::dead_letter("control-character");
/// The payload is not JSON, although it must be.
pub(crate) const PAYLOAD_INVALID: Code = Code::dead_letter("payload-invalid");
/// A row sets a reserved header.
pub(crate) const HEADER_RESERVED: Code = Code::dead_letter("header-reserved");
/// A header cannot be sent.
pub const HEADER_INVALID: Code = Code::dead_letter("header-invalid");
/// The event has no valid subject.
pub(crate) const SUBJECT_INVALID: Code = Code::dead_letter("subject-invalid");
/// The outbox table lacks a column that is mapped.
pub(crate) const OUTBOX_COLUMNS: Code = Code::halt("outbox-columns");
/// An event waits behind a dead letter of its ordering key.
pub(crate) const PARKED: Code = Code::dead_letter("parked");
/// The dead-letter store cannot be read or written.
pub const DEAD_LETTERS_UNAVAILABLE: Code = Code::retry("dead-letters-unavailable");
/// The dead-letter store does not exist, or the role is not allowed to use it.
pub const DEAD_LETTERS_MISSING: Code = Code::rejection("dead-letters-missing");
/// Another relay has taken over the dead-letter store.
pub const DEAD_LETTERS_TAKEN: Code = Code::retry("dead-letters-taken");
/// The limit of dead letters is reached.
pub const DEAD_LETTERS_FULL: Code = Code::rejection("dead-letters-full");
/// The stream holds events that are not part of the database's history.
pub const STREAM_AHEAD: Code = Code::gap("stream-not-of-this-database");
/// The address leads to another cluster than before.
pub const OTHER_CLUSTER: Code = Code::gap("other-cluster");
/// The server's history lacks events that were published.
pub const DATABASE_CHANGED: Code = Code::gap("database-changed");
/// The server did not confirm the last position before the relay stopped.
pub const NOT_DRAINED: Code = Code::retry("not-drained");
/// The outbox table was renamed.
pub const OUTBOX_RENAMED: Code = Code::retry("outbox-renamed");
/// Other tables match the patterns than at the start.
pub const TABLES_CHANGED: Code = Code::halt("tables-changed");
/// Reading the stream back makes no progress.
pub(crate) const READ_BACK: Code = Code::retry("read-back-stuck");
/// The stream does not show whether events are stored.
pub(crate) const READ_BACK_INCOMPLETE: Code = Code::retry("read-back-incomplete");
/// The stream has another event of the same id.
pub const SAME_ID: Code = Code::dead_letter("same-id");

/// The relay is connecting, and nothing has failed so far.
pub const CONNECTING: Code = Code::retry("connecting");
/// Events are waiting, and NATS acknowledges none.
pub const STALLED: Code = Code::retry("publish-stalled");

/// The checkpoint cannot be stored.
pub(crate) const CHECKPOINT_UNSAVED: Code = Code::retry("checkpoint-unsaved");
/// The store of the checkpoint does not exist, or the role is not allowed to use it.
pub const CHECKPOINT_MISSING: Code = Code::retry("checkpoint-missing");
/// The settings of the publication have changed.
pub const PUBLICATION_CHANGED: Code = Code::gap("publication-changed");
/// An earlier run detected a gap, and no operator has accepted it.
pub const GAP_PENDING: Code = Code::gap("gap-pending");

// Gaps that the adapters detect and that a recovery closes. Their descriptions are in the adapters, beside the other
// codes.

/// The slot does not exist.
pub const SLOT_MISSING: Code = Code::halt("slot-missing");
/// The server has removed WAL that the slot needs, and has invalidated the slot.
pub const SLOT_INVALIDATED: Code = Code::gap("slot-invalidated");
/// The slot is past the position that this relay confirmed.
pub const SLOT_MOVED: Code = Code::gap("slot-moved");
/// Another relay has the slot, the lease or the right to catch up.
pub const SLOT_ACTIVE: Code = Code::retry("slot-active");
/// The outbox cannot be cleaned up now.
pub const RETENTION: Code = Code::halt("retention");
/// The server's WAL ends before the confirmed position.
pub const WAL_BEHIND: Code = Code::gap("wal-behind");
/// WAL that the slot needs no longer exists.
pub const WAL_REMOVED: Code = Code::gap("wal-removed");
/// The publication does not exist.
pub const PUBLICATION_MISSING: Code = Code::halt("publication-missing");
/// The stream lost messages that it had acknowledged.
pub const STREAM_WENT_BACK: Code = Code::gap("stream-went-back");
/// The journal (the index of published events in PostgreSQL) cannot be written.
pub const JOURNAL: Code = Code::retry("journal-unavailable");
/// A refill, which restores lost messages at their old sequences, was not finished.
pub const REFILL: Code = Code::retry("refill-unfinished");
/// A refill cannot bring back what the stream has lost, or may not.
pub const REFILL_REFUSED: Code = Code::gap("refill-refused");
/// A catch-up, which publishes missing events from the tables, was not finished.
pub const CATCH_UP: Code = Code::retry("catch-up-unfinished");
/// A catch-up cannot find out which events are stored.
pub const CATCH_UP_BLIND: Code = Code::gap("catch-up-blind");
/// Nothing shows whether some old rows were published.
pub const ROWS_IN_DOUBT: Code = Code::gap("rows-in-doubt");
/// The checkpoint does not show where polling can begin.
pub const POLL_START: Code = Code::gap("poll-start");
/// An outbox table has rows from before its relay, and nobody has decided whether they are published.
pub const EXISTING_ROWS: Code = Code::halt("existing-rows");
/// Rows were removed before the relay could read them.
pub const ROWS_LOST: Code = Code::halt("rows-lost");
/// An LSN or a position does not name one place in the stream.
pub const POSITION_UNCLEAR: Code = Code::halt("position-unclear");
/// A recorded round of polling has other rows now.
pub const POLL_ROWS: Code = Code::gap("poll-rows-changed");

/// All codes of this crate, with their meaning and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        CONNECTING,
        "The relay is not ready because it is still connecting to PostgreSQL and NATS. This is normal after a start, \
         and usually takes less than a second. Wait: if a server does not respond, a more specific code replaces this \
         one within seconds.",
    ),
    (
        STALLED,
        "Events are waiting, and NATS has acknowledged none for 9 s, although it has reported no error. Usually NATS \
         is overloaded, or the stream has no leader. Check both with `nats stream info`. Publishing resumes \
         automatically.",
    ),
    (
        UNDECODABLE,
        "PostgreSQL sent a replication message that does not have the documented format for its protocol version. The \
         relay confirms nothing after this message, and reconnects with backoff. The likely cause is a bug in the \
         relay. Please report it, with the PostgreSQL version.",
    ),
    (
        PROTOCOL,
        "PostgreSQL's replication messages arrived in an order that the protocol does not allow, such as a row outside \
         a transaction. The relay confirms nothing after that point, and reconnects with backoff. Either something \
         other than PostgreSQL responds at the address, or this is a bug. Check the address. If it is correct, please \
         report the bug, with the PostgreSQL version.",
    ),
    (
        ROW_UPDATED_LATE,
        "A transaction inserted an outbox row and [updated it](messages.md#rows-that-their-transaction-updates) after \
         the relay had passed the event on, because the transaction was very large or had altered the table. The \
         stream has the inserted values, and the dead letter has the committed ones. It has only the id if PostgreSQL \
         did not repeat a large value. Publish the committed row with `waljet replay --id ID --yes`, and then run \
         `waljet dead-letters discard NUMBER --reason TEXT --yes`. Until then, later events of the aggregate wait.",
    ),
    (
        ROW_UNREADABLE,
        "The relay could not read a column of an outbox row, so it set the event aside as a dead letter. The value is \
         not UTF-8, is a `bytea` in a format other than hexadecimal, or was not sent by the server. A retry also fails \
         with this code if [a template](messages.md#dead-letters) uses a column that the dead letter lacks. Correct \
         the value with `waljet dead-letters edit --set COLUMN=VALUE`.",
    ),
    (
        MESSAGE_UNREADABLE,
        "A logical message has the prefix in `outbox.message_prefix`, but is not a valid event. The relay set it aside \
         as a dead letter, with the whole message as the payload. Usually the message is in neither of [the two \
         formats](messages.md#logical-messages): a JSON object, or a header block that begins with `waljet/1` and is \
         followed by the payload. It can also contain a value that PostgreSQL cannot store as text. Complete the event \
         with `waljet dead-letters edit`, or discard it. To prevent this, write messages with the SQL function \
         `waljet.emit`, which `waljet init` installs.",
    ),
    (
        COLUMN_EMPTY,
        "A required column (id, aggregate type, aggregate id or event type) is NULL or empty, so the relay set the \
         event aside as a dead letter. The outbox table has no constraint against such rows. Fill in the column with \
         `waljet dead-letters edit --set COLUMN=VALUE`. To prevent this, add `NOT NULL` and `CHECK (column <> '')`, as \
         in the table that `waljet init` creates.",
    ),
    (
        DUE_LATER,
        "The column in `outbox.columns.not_before` makes the row due more than a minute after its commit. waljet does \
         not delay rows, so the relay set the event aside as a dead letter instead of publishing it early. Later events \
         of the same aggregate wait behind it. Let your poller send such rows, by [running both side by \
         side](../relay/migrate-from-a-poller.md#run-both-side-by-side), and discard the dead letter. To publish the \
         event at once, use `waljet dead-letters retry`. If the column does not delay events, remove the key.",
    ),
    (
        CONTROL_CHARACTER,
        "A column that is used in a header or in the subject contains a control character, so the relay set the event \
         aside as a dead letter. The usual cause is a line break in the value. Correct the column with `waljet \
         dead-letters edit --set FIELD=VALUE`, where FIELD is a field such as `aggregate_id`, or `column.NAME` for any \
         other column.",
    ),
    (
        PAYLOAD_INVALID,
        "A value that must be JSON is not valid JSON, so the relay set the event aside as a dead letter. The payload \
         must be JSON if `outbox.payload_format` is \"json\", or if the message is a structured CloudEvent with a JSON \
         content type. So must any column that [a template](messages.md#templates) embeds with `:json`. Correct the \
         payload with `waljet dead-letters edit --payload FILE`, its `Content-Type` with `--set headers=JSON`, or any \
         other column with `--set column.NAME=JSON`.",
    ),
    (
        HEADER_RESERVED,
        "An outbox row sets a reserved header, so the relay set the event aside as a dead letter. These names are \
         reserved for NATS and waljet: `Nats-…`, `Waljet-…`, `Status`, `Description` and `KV-Operation`. Remove the \
         header from the dead letter with `waljet dead-letters edit --set headers=JSON`.",
    ),
    (
        HEADER_INVALID,
        "The headers of an outbox row are not valid NATS headers, so the relay set the event aside as a dead letter. \
         The column must be a JSON object. A name must not be empty, and must not contain a space, a colon or a \
         non-ASCII character. A value must not be an object or an array, and must not contain a control character or a \
         line break. Correct the dead letter with `waljet dead-letters edit --set headers=JSON`.",
    ),
    (
        SUBJECT_INVALID,
        "The relay cannot build a valid subject for an outbox row, so it set the event aside as a dead letter. Usually \
         a field that `route.subject` uses is empty, or the subject is longer than 1,024 bytes. If \
         `route.unsafe_token` is \"refuse\", a dot, a wildcard or white space in a field also causes this error. \
         Correct the field with `waljet dead-letters edit --set COLUMN=VALUE`, or specify another subject with \
         `--subject`.",
    ),
    (
        OUTBOX_COLUMNS,
        "The outbox table lacks a column that the relay needs. Because this affects all events, the relay stops at the \
         first one instead of creating dead letters. The column was dropped or renamed while the relay was running. \
         Rename the column back, or correct `[outbox.columns]` and restart the relay.",
    ),
    (
        PARKED,
        "This event is valid, but the relay is holding it back to preserve the order. An earlier event of the same \
         aggregate could not be published, and is a dead letter. Retry or discard that dead letter, and the relay \
         publishes this event automatically. With `dead_letter.order = \"pass\"`, later events do not wait.",
    ),
    (
        DEAD_LETTERS_UNAVAILABLE,
        "The relay cannot access the table or bucket for dead letters (events that cannot be published). Such an event \
         waits in the relay's memory, and when that memory (`[window]`) is full, all later events wait, too. Nothing \
         is lost. Usually the server is not responding. Fix the cause that the message names; the relay retries \
         automatically.",
    ),
    (
        DEAD_LETTERS_MISSING,
        "The relay has nowhere to store dead letters (events that cannot be published). Such an event would wait, and \
         eventually block all later events. The table or bucket does not exist, or the role lacks privileges on it. \
         Run `waljet init` to create it, or grant the privileges that the hint lists. If the role must not write to \
         the database, keep dead letters in JetStream with `dead_letter.store = \"nats\"`.",
    ),
    (
        DEAD_LETTERS_TAKEN,
        "Another relay has taken over the slot and the dead letters, including the events that this relay was about to \
         store as dead letters. This happens when a relay is suspended or disconnected for a while. You do not need to \
         do anything. When this relay acquires the slot again, it reloads the dead letters and resumes.",
    ),
    (
        DEAD_LETTERS_FULL,
        "The number of dead letters, plus the events that wait behind them, has reached `dead_letter.max_events`. The \
         next such event waits in the relay's memory, and when that memory (`[window]`) is full, all later events \
         wait, too. Nothing is lost. Usually a service keeps writing invalid rows, or dead letters were left \
         unresolved. Retry or discard dead letters, or raise the limit.",
    ),
    (
        STREAM_AHEAD,
        "The last event in the stream did not come from the connected database. It comes from another cluster, from a \
         timeline that had ended before the event, or from WAL that the server no longer has. The usual causes are a \
         restore, a move, a failover that lost transactions, or a stream that belongs to another database. After a \
         restore, a move or a failover, run `waljet repair --yes` to publish the events that are missing from the \
         stream. Events that the database lost stay in the stream. [Backup and \
         restore](recovery.md#restoring-or-moving-the-database) has all steps. If the stream belongs to another database, \
         correct `postgres.url`, or give this database its own stream with `nats.stream` and `route.subject`. Take \
         over the stream with `waljet repair --yes --accept-gap` only if the other database will never publish again, \
         because its relay then no longer starts.",
    ),
    (
        OTHER_CLUSTER,
        "The relay connected to a different PostgreSQL cluster than before: the system identifier has changed. It has \
         confirmed nothing to that cluster's slot. Either the address is wrong, or the database was [restored or \
         moved](recovery.md#restoring-or-moving-the-database). If the address is wrong, correct `postgres.url`. Otherwise, \
         run `waljet repair --yes --is-original` to publish the events that are missing from the stream. If that is \
         not possible, add `--accept-gap` to continue without them.",
    ),
    (
        DATABASE_CHANGED,
        "The database no longer has transactions whose events were already published. Those events stay in the stream, \
         and consumers may have processed them. The usual causes are a restore, a volume that was reset to a snapshot, \
         or a failover to a server that never received the transactions. Run `waljet repair --yes` to publish the \
         events that are in the database but not in the stream. A polling relay needs this after every timeline \
         change, such as a promotion, even if no transaction was lost. With `postgres.on_gap = \"catch-up\"`, a \
         polling relay does it automatically.",
    ),
    (
        OUTBOX_RENAMED,
        "Rows were written to the outbox table under a name that differs from `outbox.table`, and the relay confirms \
         nothing after them. The table was renamed or moved to another schema while the relay was running. Either set \
         `outbox.table` to the new name and restart the relay, or rename the table back. In both cases, the relay \
         publishes the waiting rows. A polling relay also waits like this if a table with unpublished rows gets a name \
         that no pattern matches.",
    ),
    (
        TABLES_CHANGED,
        "A table that matches a pattern in `outbox.table` was created, renamed or dropped while a command was reading \
         the outbox. No event is lost. A running relay continues by itself with the tables that match now. Repeat any \
         other command.",
    ),
    (
        READ_BACK,
        "The relay publishes nothing, because it cannot tell from the stream whether the next events are already \
         stored. It keeps retrying, but the same messages give the same result, so publishing does not resume by \
         itself. The likely cause is a bug. Please report it, with the `Waljet-Position` headers of the messages \
         around the position in the error message.",
    ),
    (
        READ_BACK_INCOMPLETE,
        "This is a warning that some events may be duplicated. Before the relay sends anything, it reads the stream to \
         see which unconfirmed events are already stored. This time it could not tell, so it sends the events again, \
         because a loss would be worse than a duplicate. If such an event was first stored longer ago than the \
         stream's duplicate window, it appears twice, with the same `Nats-Msg-Id`. Usually the messages had expired, \
         or were purged, deleted, rolled up or consumed from a work queue. Too many messages without a readable \
         `Waljet-Position` header have the same effect. `waljet_read_back_unsure_events_total` counts the affected \
         events, and the log shows the first one. To prevent this, make the stream retain messages for longer than the \
         longest lag that you expect of the relay or its slot.",
    ),
    (
        SAME_ID,
        "Two events have the same id. Within its duplicate window, JetStream stores only the first, so the relay sets \
         the second aside as a dead letter. Usually the outbox does not enforce unique ids, or several relays publish \
         to one stream. Give the event another id with `waljet dead-letters edit NUMBER --set id=VALUE --reason TEXT`, \
         and retry it. Discard it instead if it is the same event, such as a timer that fired again after a restore. \
         To prevent this, give the outbox a primary key on the id alone, and set `outbox.id_prefix` if other relays \
         publish to the same stream. A catch-up or a backfill that finds such rows lists them, publishes nothing, and \
         exits with 4 until their ids are unique. If this code is only a warning, JetStream reported a duplicate, but \
         the stream no longer has the message with that id. The relay cannot tell whether it was the same event, and \
         counts the event as stored.",
    ),
    (
        CHECKPOINT_UNSAVED,
        "The relay cannot save its checkpoint, the record of how far it has published. It still publishes events, but \
         confirms no later position to PostgreSQL, so the retained WAL keeps growing. Typical causes are a revoked \
         privilege and a full disk. Fix the cause that the message names; the relay retries automatically.",
    ),
    (
        JOURNAL,
        "The relay cannot write its [journal](recovery.md#the-journal), the record of published events from which it \
         restores messages that NATS loses. If the journal's tables or the privileges on them are missing, the relay \
         publishes without a journal: run `waljet init` to create them. After any other failure, the relay retries, \
         and saves no checkpoint until it succeeds: fix the cause that the message names. The relay also waits with \
         this code if a message after its checkpoint is [missing from the middle of the stream](recovery.md#holes).",
    ),
    (
        REFILL,
        "The relay is restoring lost messages to the stream from its journal and the outbox table. New events, workers \
         and webhooks wait until this refill is finished. The cause is that NATS lost data, for example in a crash. \
         Usually you only need to wait; the message shows the progress. If the stream does not exist, create it with \
         `waljet init`. An interrupted refill resumes at the next start.",
    ),
    (
        REFILL_REFUSED,
        "NATS has lost messages, and the relay did not restore them automatically. The message says why. Usually the \
         stream was recreated, or the outbox rows of some lost events were deleted. In those cases, run `waljet repair \
         --yes` to allow the restore. In the other cases, the same command republishes the lost events at new \
         sequences. If the message names a durable consumer, that consumer would receive acknowledged events again, \
         so stop its service, and read the dry run first. See [Repair](recovery.md#the-repair-command).",
    ),
    (
        POSITION_UNCLEAR,
        "`waljet replay` or `waljet seek` cannot tell which event you mean, and has changed nothing. Usually the \
         database has reused the LSN after a restore, a move or a failover. A full position is rejected if no event \
         from its cluster and timeline is retained, and `waljet seek --consumer` also rejects an LSN that is beyond \
         both the WAL and the stream. Specify the full `Waljet-Position` header instead of the LSN. The hint lists the \
         candidates.",
    ),
    (
        EXISTING_ROWS,
        "An outbox table has rows from before its relay read it. They may be events that nobody has published, or events that \
         another relay has published already, and waljet does not guess. Run `waljet init --backfill` to publish all \
         of them, add `--where CONDITION` to publish only some, or run `waljet init --skip-existing` to publish none. \
         `waljet serve` waits for one of these commands, which then needs no NATS server.",
    ),
    (
        ROWS_LOST,
        "Rows of an outbox table were removed before the relay could read them, so their events are lost. Either they \
         were deleted while a new table waited for its setup, or their table was dropped while no slot had its events. \
         The relay continues with all other events, and `waljet status` lists the loss. Only your service can write \
         these events again. Set up a tenant's table in the migration that creates it, and run \
         `waljet wait --no-follow` before you drop one.",
    ),
    (
        POLL_START,
        "`postgres.source` is `poll`, but the saved checkpoint does not tell the relay where to start polling. Usually \
         a relay that read a slot wrote the checkpoint. It may also have been created after a relay had already run, \
         or may not cover a table that has rows. Run `waljet repair --yes`, which publishes the rows that are missing \
         from the stream and then starts polling. See [Change the source](polling.md#switching-between-polling-and-a-slot).",
    ),
    (
        POLL_ROWS,
        "A polling relay can no longer find rows that it had counted, and their events may not be in the stream. The \
         rows were deleted, their table was replaced or removed from the configuration, or their partition was \
         detached. If a partition was detached, attach it again. Otherwise, run `waljet repair --yes` to publish the \
         rows that still exist, and [rebuild the others](recipes.md#rebuilding-lost-events). If this code is only a \
         warning, a partition that may have had unread rows was dropped or cannot be read. If `waljet status` reports it for \
         a dropped table, the other tables keep flowing, and its hint shows how to clear the report.",
    ),
    (
        CHECKPOINT_MISSING,
        "The relay has nowhere to save its checkpoint, the record of how far it has published. A relay that reads the \
         WAL still publishes events, but cannot detect changes to the slot or the stream that happen while it is \
         stopped. A [polling relay](polling.md) does not start. The checkpoint's table or bucket does not \
         exist, or the role lacks privileges on it. Run `waljet init` to create it. If the role must not write to the \
         database, keep the checkpoint in JetStream with `checkpoint.store = \"nats\"`. To run without a checkpoint on \
         purpose, set `checkpoint.store = \"none\"`.",
    ),
    (
        PUBLICATION_CHANGED,
        "PostgreSQL may have skipped outbox rows without reporting an error. The publication was changed, or did not \
         contain the outbox table for some time. Usually you only have to correct the publication: the relay then \
         publishes the missing events from the table, and resumes automatically. It exits with 4 only if its role \
         lacks `SELECT` on the table, or if `outbox.columns.sequence` is not set. In that case, fix the cause and run \
         `waljet repair --yes`, or continue without these events with `waljet run --accept-gap`.",
    ),
    (
        GAP_PENDING,
        "An earlier run of the relay detected that events may be missing from the stream, and the problem has not been \
         resolved. The message repeats the original cause. Run `waljet repair --yes` to publish the missing events \
         from the outbox table, or `waljet run --accept-gap` to continue without them. If the message names a backfill \
         with `--where`, repeat that same command instead.",
    ),
    (
        CATCH_UP_BLIND,
        "A catch-up or a backfill from the outbox table has published nothing, because it cannot tell which events are \
         missing and would create duplicates. Without a journal of published events, it compares the ids of the rows \
         with those of the stream's messages. But the stream has removed some messages, and the checkpoint does not \
         show which rows were stored. A `workqueue` or `interest` stream that has lost messages causes this error even \
         with a journal, because a lost message looks like a consumed one. Compare the table with what your consumers \
         have processed, and publish the missing events with `waljet replay`. Then continue with `waljet repair --yes \
         --accept-gap`.",
    ),
    (
        ROWS_IN_DOUBT,
        "A catch-up from the outbox table has published nothing, because it cannot tell whether some old rows were \
         already published; their messages may have expired. The error message says how many. This happens after \
         restoring a dump if the table has no integer column that increases with each insert. Set `postgres.in_doubt` \
         to `publish` or `skip`, and repeat the repair. Both values publish all rows that are certainly missing. \
         Choose `skip` only if all the uncertain rows were published before.",
    ),
    (
        NOT_DRAINED,
        "The relay stopped while some events may not have been stored in the stream. Usually NATS did not acknowledge \
         them within `shutdown.drain_timeout`, or the current transaction was too large to be finished in that time. \
         It also happens if the relay had not reached the database yet, and so \
         could not tell whether an earlier run left such events. Nothing is lost, because these events were not \
         confirmed to PostgreSQL. Start the relay again: it publishes those that are not in the stream.",
    ),
];

/// How to avoid the dead letters of rows that are due later.
pub const KEEP_POLLER: &str =
    "keep your poller for such rows: see \"Run both side by side\" in docs/relay/migrate-from-a-poller.md";

/// Returns how to fix the [`SAME_ID`] dead letter with this number.
#[must_use]
pub fn same_id_hint(number: &str) -> Hint {
    hint!(
        "make the ids unique, and give this event another one: {}",
        hint::command(format!("dead-letters edit {number} --set id=VALUE --reason TEXT"))
    )
}

/// Returns the hint for a stream that contains events of another database. It does not offer to accept the gap, since
/// the relay of that database would then stop at this same fault.
#[must_use]
pub fn other_databases_stream() -> Hint {
    hint!(
        "{}; if this database replaces the other one, read: {}",
        own_stream(),
        hint::command(format!("docs errors {STREAM_AHEAD}"))
    )
}

/// Says how a database gets a stream of its own. A name alone is not enough, since two streams cannot share a subject.
#[must_use]
pub fn own_stream() -> Hint {
    hint!(
        "use another stream for this database: set nats.stream to a new name, and route.subject to a new prefix, such \
         as \"billing.{{aggregate_type}}.{{event_type}}\", then run {}",
        Init
    )
}
