//! The codes of the faults that the pipeline detects itself.

use waljet_fault::Remedy::Init;
use waljet_fault::{Code, Hint, hint};

/// The warning that accompanies any advice to drop a usable slot. waljet cannot tell who else reads a slot, or whether
/// the service has deleted the rows of its events.
pub const DROP_SLOT_WARNING: &str = "a slot may hold the only copy of unsent events, and may belong to another program";

/// A replication message is not what the protocol describes.
pub const UNDECODABLE: Code = Code::retry("undecodable-message");
/// Replication messages came in an order that the protocol does not allow.
pub const PROTOCOL: Code = Code::retry("broken-protocol");
/// The publisher changes its mode. That ends a generation, although nothing has failed.
pub const MODE_CHANGE: Code = Code::retry("publish-mode-change");
/// A column of a row cannot be read.
pub const ROW_UNREADABLE: Code = Code::dead_letter("row-unreadable");
/// A logical message with the prefix of events is not an event.
pub const MESSAGE_UNREADABLE: Code = Code::dead_letter("message-unreadable");
/// A column that every event needs is empty.
pub const COLUMN_EMPTY: Code = Code::dead_letter("column-empty");
/// A column that becomes a header or a part of the subject has a control character.
pub const CONTROL_CHARACTER: Code = Code::dead_letter("control-character");
/// The payload is not JSON, although it must be.
pub const PAYLOAD_INVALID: Code = Code::dead_letter("payload-invalid");
/// A row sets a reserved header.
pub const HEADER_RESERVED: Code = Code::dead_letter("header-reserved");
/// A header cannot be sent.
pub const HEADER_INVALID: Code = Code::dead_letter("header-invalid");
/// The event has no valid subject.
pub const SUBJECT_INVALID: Code = Code::dead_letter("subject-invalid");
/// The outbox table lacks a column that is mapped.
pub const OUTBOX_COLUMNS: Code = Code::halt("outbox-columns");
/// An event waits behind a dead letter of its ordering key.
pub const PARKED: Code = Code::dead_letter("parked");
/// The store of dead letters cannot be read or written.
pub const DEAD_LETTERS_UNAVAILABLE: Code = Code::retry("dead-letters-unavailable");
/// The store of dead letters does not exist, or the role is not allowed to use it.
pub const DEAD_LETTERS_MISSING: Code = Code::retry("dead-letters-missing");
/// Another relay has taken over the store of dead letters.
pub const DEAD_LETTERS_TAKEN: Code = Code::retry("dead-letters-taken");
/// The limit of dead letters is reached.
pub const DEAD_LETTERS_FULL: Code = Code::retry("dead-letters-full");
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
/// Reading the stream back makes no progress.
pub const READ_BACK: Code = Code::retry("read-back-stuck");
/// The stream does not show whether events are stored.
pub const READ_BACK_INCOMPLETE: Code = Code::retry("read-back-incomplete");
/// The stream has another event of the same id.
pub const SAME_ID: Code = Code::dead_letter("same-id");

/// The relay is connecting, and nothing has failed so far.
pub const CONNECTING: Code = Code::retry("connecting");
/// Events are waiting, and the broker acknowledges none.
pub const STALLED: Code = Code::retry("publish-stalled");

/// The checkpoint cannot be stored.
pub const CHECKPOINT_UNSAVED: Code = Code::retry("checkpoint-unsaved");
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
/// The journal cannot be written.
pub const JOURNAL: Code = Code::retry("journal-unavailable");
/// A refill of the stream was not finished.
pub const REFILL: Code = Code::retry("refill-unfinished");
/// A refill cannot bring back what the stream has lost, or may not.
pub const REFILL_REFUSED: Code = Code::gap("refill-refused");
/// A catch-up from the tables was not finished.
pub const CATCH_UP: Code = Code::retry("catch-up-unfinished");
/// A catch-up cannot find out which events are stored.
pub const CATCH_UP_BLIND: Code = Code::gap("catch-up-blind");
/// Nothing shows whether some old rows were published.
pub const ROWS_IN_DOUBT: Code = Code::gap("rows-in-doubt");
/// The checkpoint does not show where polling can begin.
pub const POLL_START: Code = Code::gap("poll-start");
/// An LSN or a position does not name one place in the stream.
pub const POSITION_UNCLEAR: Code = Code::halt("position-unclear");
/// A recorded round has other rows now.
pub const POLL_ROWS: Code = Code::gap("poll-rows-changed");

/// All codes of this crate, with their meaning and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        CONNECTING,
        "The relay is connecting to PostgreSQL and NATS, and is checking both. This usually takes less than a second. \
         If a server does not answer, the code of that problem replaces this code within seconds.",
    ),
    (
        STALLED,
        "Events are waiting, and the broker has acknowledged none for 9 s, although no other fault is known. Check the \
         broker's load and the stream's leader: `nats stream info`. waljet continues by itself.",
    ),
    (
        UNDECODABLE,
        "A replication message of PostgreSQL does not have the format that the PostgreSQL manual describes for its \
         protocol version. The relay confirms nothing after this message, and reconnects with a backoff. Please \
         report this as a bug, with the PostgreSQL version.",
    ),
    (
        PROTOCOL,
        "PostgreSQL's replication messages came in an order that the protocol does not allow, such as a row outside a \
         transaction. The relay confirms nothing after that point, and reconnects with a backoff. Check that \
         PostgreSQL itself answers at the address. If it does, please report this as a bug, with the PostgreSQL \
         version.",
    ),
    (
        ROW_UNREADABLE,
        "A column of the row could not be read: it is not UTF-8, it is a `bytea` in another form than hexadecimal, or \
         the server did not send it. The event is a dead letter; correct it with `waljet dead-letters edit --set \
         COLUMN=VALUE`. A retry also fails with this code if [a template](messages.md#dead-letters) uses a column that \
         the dead letter lacks.",
    ),
    (
        MESSAGE_UNREADABLE,
        "A logical message has the prefix in `outbox.message_prefix`, but is not an event. Either the message is in \
         neither of [the two formats](../advanced/outbox.md#no-table): a JSON object, or a header block that begins \
         with `waljet/1` and is followed by the payload. Or PostgreSQL cannot store one of the message's members as \
         text. The whole message becomes the payload of a dead letter. Complete the event with `waljet dead-letters \
         edit`, or discard it. To prevent this, write messages with the SQL function `waljet.emit`, which `waljet \
         init` installs.",
    ),
    (
        COLUMN_EMPTY,
        "A column that every event needs (id, aggregate type, aggregate id, event type) is NULL or empty. The event is \
         a dead letter; fill the column with `waljet dead-letters edit --set COLUMN=VALUE`. Let the table reject such \
         rows (`NOT NULL`, `CHECK (column <> '')`), as the table of `waljet init` does.",
    ),
    (
        CONTROL_CHARACTER,
        "A column that becomes a header or a part of the subject contains a control character, such as a line break. \
         The event is a dead letter; correct the column with `waljet dead-letters edit --set FIELD=VALUE`, where FIELD \
         is a field such as `aggregate_id`, or `column.NAME` for any other column.",
    ),
    (
        PAYLOAD_INVALID,
        "The payload is not JSON, although it must be. Either `outbox.payload_format` is \"json\", or the message is a \
         structured CloudEvent whose content type is JSON. Correct the payload of the dead letter with `waljet \
         dead-letters edit --payload FILE`, or correct its `Content-Type` with `--set headers=JSON`. The code also \
         applies to any column that [a template](messages.md#templates) embeds with `:json`. Correct the payload column with \
         `--payload FILE`, and any other with `--set column.NAME=JSON`.",
    ),
    (
        HEADER_RESERVED,
        "The headers of the outbox row contain a name that is reserved for the broker or for waljet: `Nats-…`, \
         `Waljet-…`, `Status`, `Description` or `KV-Operation`. Remove that header from the dead letter with `waljet \
         dead-letters edit --set headers=JSON`.",
    ),
    (
        HEADER_INVALID,
        "The headers of the outbox row cannot be sent. The column must be a JSON object. A name must not be empty, and \
         must not contain a space, a colon or a non-ASCII character. A value must not be an object or an array, and \
         must not contain a control character or a line break. Correct the dead letter with `waljet dead-letters edit \
         --set headers=JSON`.",
    ),
    (
        SUBJECT_INVALID,
        "The relay cannot make a valid subject for the row. Either a field that `route.subject` needs is empty, or the \
         subject is longer than 1,024 bytes. Or a field contains a dot, a wildcard or white space, and \
         `route.unsafe_token` is \"refuse\". Correct the dead letter with `waljet dead-letters edit --set \
         COLUMN=VALUE`, or give it another subject with `--subject`.",
    ),
    (
        OUTBOX_COLUMNS,
        "A column that the relay needs was dropped from the outbox table, or renamed, while the relay was running. \
         This affects all events, so the relay makes no dead letters, and stops at the first affected event. Rename \
         the column back, or correct `[outbox.columns]` and restart the relay.",
    ),
    (
        PARKED,
        "This event is valid, but an earlier event of the same aggregate is a dead letter. The event waits so that the \
         order is kept. After you have retried or discarded that dead letter, the relay publishes this event by \
         itself. With `dead_letter.order = \"pass\"`, such events do not wait.",
    ),
    (
        DEAD_LETTERS_UNAVAILABLE,
        "The table or bucket for dead letters does not answer. An event that can never be published waits in the \
         relay's memory until it can be stored as a dead letter. When that memory (`[window]`) is full, all later \
         events wait, too. Nothing is lost. The cause in the message shows what to fix.",
    ),
    (
        DEAD_LETTERS_MISSING,
        "The table or bucket for dead letters does not exist, or the role may not use it. So an event that can never \
         be published would wait, and in the end all later events would wait, too. `waljet init` creates the table or \
         bucket, and the hint shows the privileges to grant. If the role may not write to the database, keep dead \
         letters in JetStream with `dead_letter.store = \"nats\"`.",
    ),
    (
        DEAD_LETTERS_TAKEN,
        "While this relay was suspended or disconnected, another relay read the slot and took over the dead letters. \
         The other relay also handles the events that this relay was about to store as dead letters. When this relay \
         gets the slot again, it reads all dead letters and continues.",
    ),
    (
        DEAD_LETTERS_FULL,
        "The number of dead letters, together with the events that wait behind them, has reached \
         `dead_letter.max_events`. The next such event waits in the relay's memory. When that memory (`[window]`) is \
         full, all later events wait, too. Nothing is lost. Retry or discard dead letters, or raise the limit.",
    ),
    (
        STREAM_AHEAD,
        "The last event in the stream does not belong to the history of the connected database. This happens, for \
         example, after a restore, or after a failover that lost transactions. The event comes from another cluster, \
         from a timeline that had ended before the event, or from WAL that the server no longer has. Events that the \
         database lost stay in the stream. After a restore, a move or a failover, `waljet repair --yes` publishes \
         the events that the database has and the stream lacks; [Backup and \
         restore](../run/recovery.md#backup-and-restore) has all steps. If the stream belongs to another database, \
         correct `postgres.url`, or give this database a stream of its own with `nats.stream` and `route.subject`. \
         Only if the other database will never publish again, take over its stream with `waljet repair --yes \
         --accept-gap`. The relay of that database then no longer starts.",
    ),
    (
        OTHER_CLUSTER,
        "Another PostgreSQL cluster than before answers at the address: the server has a different system identifier. \
         The relay has confirmed nothing to the slot of that cluster. If the address is wrong, correct `postgres.url`. \
         If you have [restored or moved the database](../run/recovery.md#backup-and-restore), `waljet repair --yes \
         --is-original` \
         publishes the events that the stream lacks. `waljet run --accept-gap` continues without them.",
    ),
    (
        DATABASE_CHANGED,
        "The database lacks transactions whose events were already published. Either the database was restored, or its \
         volume was reset to a snapshot, or the server that took over in a failover never had these transactions. \
         Their events stay in the stream, and consumers may have processed them. `waljet repair --yes` publishes the \
         events that the database has and the stream lacks. A polling relay needs this catch-up after each change of \
         PostgreSQL's timeline, such as a promotion, even if no transaction was lost. With `postgres.on_gap = \
         \"catch-up\"`, the polling relay does the catch-up by itself.",
    ),
    (
        OUTBOX_RENAMED,
        "The outbox table was renamed or moved to another schema while the relay was running, and rows were written \
         under the new name. The relay confirms nothing after these rows. Either set `outbox.table` to the new name \
         and restart the relay, or rename the table back. The waiting rows are published in both cases.",
    ),
    (
        READ_BACK,
        "The relay has read the stream from the position at which publishing must resume. The messages there do not \
         show whether the events at that position are stored, so the relay publishes nothing. The relay keeps trying, \
         but the same messages give the same result, so publishing does not resume by itself. Please report this as a \
         bug, with the `Waljet-Position` headers of the messages around that position.",
    ),
    (
        READ_BACK_INCOMPLETE,
        "This is a warning that some events may be duplicated. Before the relay sends anything, it reads the stream to \
         see which events after its confirmed position are already stored. The stream no longer has all of these \
         messages: they were purged, deleted, rolled up or consumed from a work queue, or they expired. Or too many of \
         the messages have no readable header `Waljet-Position`. The relay sends these events again, because a loss \
         would be worse than a duplicate. If the stream first stored such an event longer ago than its duplicate \
         window, the stream contains or delivers the event twice, with the same `Nats-Msg-Id`. \
         `waljet_read_back_unsure_events_total` counts the events that may be duplicated, and the log shows the first \
         of them. To prevent this, let the stream keep its messages for longer than the longest lag that you expect of \
         the relay or its slot.",
    ),
    (
        SAME_ID,
        "Two events have the same id, and within its duplicate window the broker stores only the first event. The \
         second event becomes a dead letter. Give it another id with `waljet dead-letters edit NUMBER --set id=VALUE \
         --reason TEXT`, and retry it. But discard it if it is the same event, such as a timer that has fired again \
         after a restore. To prevent this, give the outbox a primary key on the id alone, and set `outbox.id_prefix` \
         if other relays publish to the same stream. A catch-up or a backfill that finds such rows names them, \
         publishes nothing, and exits with 4 until the rows have other ids. If this code is only a warning, the broker \
         already knew an event's id, but the stream no longer has the message with that id. The relay cannot tell \
         whether that message was the same event, and counts the event as stored.",
    ),
    (
        CHECKPOINT_UNSAVED,
        "The relay cannot store its checkpoint. It still publishes events, but confirms no later position to \
         PostgreSQL, so PostgreSQL keeps more and more WAL. The cause in the \
         message shows what to fix, such as a revoked privilege or a full disk.",
    ),
    (
        JOURNAL,
        "The relay cannot write its [journal](gaps.md#the-journal), from which it refills a \
         stream that has lost messages. If the journal's tables or the privileges for them are missing, the relay \
         publishes events without a journal, and `waljet init` creates what is missing. After any other failure, the \
         relay tries again, and stores no checkpoint meanwhile. It also waits with this code at a \
         [hole](gaps.md#holes) after its checkpoint.",
    ),
    (
        REFILL,
        "NATS has lost messages, and the relay is storing them again from its journal and the outbox. New events wait \
         until this refill is finished, and so do workers and webhooks. The message shows the progress. If the stream \
         does not exist, create it with `waljet init`. A refill that was interrupted continues at the next start.",
    ),
    (
        REFILL_REFUSED,
        "NATS has lost messages, and the relay has not stored them again. The message says why. If the stream is new, \
         or if rows of the lost events were deleted, `waljet repair --yes` allows the refill. In the other cases, the \
         same command publishes the lost events again, at new sequences. See \
         [Repair](../run/recovery.md#repair).",
    ),
    (
        POSITION_UNCLEAR,
        "`waljet replay` or `waljet seek` cannot tell which event you mean, and has changed nothing. After a restore, \
         a move or a failover, a database can use the same LSN a second time. Give the whole header `Waljet-Position` \
         instead of its LSN. The hint lists the positions that the LSN can mean. A whole position is refused if no \
         event of its history is kept. \
         `waljet seek --consumer` also refuses an LSN that is beyond both the WAL and the stream.",
    ),
    (
        POLL_START,
        "`postgres.source` is `poll`, but the checkpoint does not tell the relay where to start polling. Either a \
         relay that read a slot wrote the checkpoint, or the checkpoint was created after a relay had already run. Or \
         the checkpoint does not cover a table that has rows. `waljet repair --yes` publishes the rows that the \
         stream lacks, and then polls. See [Change the source](../advanced/polling.md#change-the-source).",
    ),
    (
        POLL_ROWS,
        "A polling relay no longer finds rows that it had counted, and these rows are not known to be stored in the \
         stream. Either somebody deleted the rows, or their table was replaced or removed from the configuration. Or a \
         partition with unread rows was detached; in that case, attach the partition again. `waljet repair --yes` \
         publishes the rows that still exist, and you can [rebuild the others](../advanced/rebuild-events.md). If this code \
         is only a warning, a partition was dropped or cannot be read, and it may have had unread rows.",
    ),
    (
        CHECKPOINT_MISSING,
        "A relay that reads the WAL publishes events as usual, but without a stored checkpoint, because the \
         checkpoint's table or bucket does not exist, or the role may not use it. Without a checkpoint, the relay \
         cannot detect changes of the slot or the stream that happen while it is stopped. `waljet init` creates the \
         table or bucket. If the role may not write to the database, keep the checkpoint in JetStream with \
         `checkpoint.store = \"nats\"`. To run without a checkpoint on purpose, set `checkpoint.store = \"none\"`. A \
         [polling relay](../advanced/polling.md) does not start without its checkpoint.",
    ),
    (
        PUBLICATION_CHANGED,
        "The publication was changed, or did not contain the outbox table for some time. PostgreSQL skips the rows of \
         that time without an error. Usually you only have to correct the publication: the relay then publishes the \
         missing events from the table, and continues by itself. The relay exits with 4 only if it cannot do \
         so, because its role lacks `SELECT` on the table, or because `outbox.columns.sequence` is not set. In that \
         case, fix the cause and run `waljet repair --yes`. Or continue without these events with `waljet run \
         --accept-gap`.",
    ),
    (
        GAP_PENDING,
        "An earlier run of the relay detected that events may be missing, and nobody has decided yet how to continue. \
         The message repeats what was detected. Run `waljet repair --yes` to publish the missing events from the \
         outbox table. Or run `waljet run --accept-gap` to continue without them. \
         If the message names a backfill with `--where`, only the same command can continue.",
    ),
    (
        CATCH_UP_BLIND,
        "A catch-up or a backfill has published nothing, because it cannot tell which events are missing. It has no \
         journal to ask, so it compares \
         the ids of the table's rows with the ids of the stream's messages. But the stream no longer has all messages \
         that it received, and the checkpoint does not show which rows were stored. So some events would be published \
         a second time. Compare the table with what your consumers have processed, and publish the missing events with \
         `waljet replay`. Then continue with `waljet repair --yes --accept-gap`. A `workqueue` or `interest` stream \
         that has lost messages causes this error even with a journal, because a lost message looks like a consumed one.",
    ),
    (
        ROWS_IN_DOUBT,
        "A catch-up has published nothing, because it cannot tell whether some old rows were published. Their events \
         may have expired. This happens after a dump if the table has no integer column that grows with each insert. \
         The message counts the rows. Repair with `postgres.in_doubt` set to `publish` or `skip`. Both publish \
         all rows that are certainly missing. Choose `skip` only if all counted rows were published before.",
    ),
    (
        NOT_DRAINED,
        "The relay was asked to stop, and the stream did not acknowledge some events within `shutdown.drain_timeout`. \
         Or the relay had not reached the database yet, so it does not know whether an earlier run left such events. \
         Nothing is lost. These events were not confirmed to PostgreSQL, and the next start checks whether the stream \
         contains them.",
    ),
];

/// Returns how to fix the [`SAME_ID`] dead letter with this number.
#[must_use]
pub fn same_id_hint(number: &str) -> Hint {
    hint!(
        "make the ids unique, and give this event another one: {}",
        hint::command(format!("dead-letters edit {number} --set id=VALUE --reason TEXT"))
    )
}

/// Returns the hint for a stream that contains events of another database. It does not offer to accept the gap, since
/// the relay of that database would then stop at this very fault.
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
