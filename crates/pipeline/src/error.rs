//! The codes of the faults that the pipeline detects itself.

use waljet_fault::Code;

/// A replication message is not what the protocol describes.
pub const UNDECODABLE: Code = Code::retry("undecodable-message");
/// Replication messages came in an order that the protocol does not allow.
pub const PROTOCOL: Code = Code::retry("broken-protocol");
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
/// The hint if the stream contains events of another database.
pub(crate) const OTHER_DATABASES_STREAM: &str =
    "use another stream for this database, or continue with this one: waljet run --accept-gap";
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
/// A catch-up from the tables was not finished.
pub const CATCH_UP: Code = Code::retry("catch-up-unfinished");
/// A catch-up cannot find out which events are stored.
pub const CATCH_UP_BLIND: Code = Code::gap("catch-up-blind");
/// The checkpoint does not show where polling can begin.
pub const POLL_START: Code = Code::gap("poll-start");
/// A recorded round has other rows now.
pub const POLL_ROWS: Code = Code::gap("poll-rows-changed");

/// All codes of this crate, with their meaning and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        CONNECTING,
        "The relay is checking the database and the broker, and connecting to them. This usually takes less than a \
         second. If one of them does not answer, its own code appears within seconds.",
    ),
    (
        STALLED,
        "Events are waiting, and the broker has acknowledged none for 9 s, although no other fault is known. Check the \
         broker's load and the stream's leader: `nats stream info`. waljet continues by itself.",
    ),
    (
        UNDECODABLE,
        "A message of the replication stream does not follow the PostgreSQL manual for its protocol version. Nothing \
         after it is confirmed, and the relay reconnects with growing pauses. Report this as a bug, with the \
         PostgreSQL version.",
    ),
    (
        PROTOCOL,
        "The messages of the replication stream came in an order that the protocol does not allow, such as a row \
         outside a transaction. Nothing after it is confirmed, and the relay reconnects with growing pauses. Check \
         that PostgreSQL itself answers at the address, and report this as a bug, with the PostgreSQL version.",
    ),
    (
        ROW_UNREADABLE,
        "A column of the row could not be read: it is not UTF-8, it is a `bytea` in another form than hexadecimal, or \
         the server did not send it. The event is a dead letter; correct it with `waljet dead-letters edit --set \
         COLUMN=VALUE`.",
    ),
    (
        MESSAGE_UNREADABLE,
        "A logical message with the prefix `outbox.message_prefix` is not an event: it is neither a JSON object nor a \
         block of `waljet/1` with a payload, or PostgreSQL cannot store one of its members as text. It is a dead \
         letter, whose payload is the whole message. Write messages with `waljet.emit`, which `waljet init` installs. \
         Complete the event with `waljet dead-letters edit`, or discard it.",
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
         The event is a dead letter; correct the column with `waljet dead-letters edit --set COLUMN=VALUE`.",
    ),
    (
        PAYLOAD_INVALID,
        "The payload is not JSON, but must be: `outbox.payload_format` is \"json\", or the message is a structured \
         CloudEvent whose content type is JSON. The event is a dead letter; correct it with `waljet dead-letters edit \
         --payload FILE`, or its `Content-Type` with `--set headers=JSON`.",
    ),
    (
        HEADER_RESERVED,
        "The headers of the row contain a reserved one, which the broker obeys or which is waljet's own: `Nats-…`, \
         `Waljet-…`, `Status`, `Description` or `KV-Operation`. The event is a dead letter; remove the header with \
         `waljet dead-letters edit --set headers=JSON`.",
    ),
    (
        HEADER_INVALID,
        "The headers of the row cannot be sent. The column is not a JSON object; or a name is empty, or contains a \
         space, a colon or a non-ASCII character; or a value is an object or an array, or contains a control character \
         or a line break. The event is a dead letter; correct it with `waljet dead-letters edit --set headers=JSON`.",
    ),
    (
        SUBJECT_INVALID,
        "The row has no valid subject: a field that `route.subject` needs is empty, the subject is longer than 1,024 \
         bytes, or a field contains a dot, a wildcard or white space and `route.unsafe_token` is \"refuse\". The event \
         is a dead letter; correct it with `waljet dead-letters edit --set COLUMN=VALUE`, or give it another subject \
         with `--subject`.",
    ),
    (
        OUTBOX_COLUMNS,
        "The outbox table lacks a mapped column: it was dropped or renamed while the relay was running. This concerns \
         all events, so none of them becomes a dead letter, and the relay stops at the first one. Rename the column \
         back, or correct `[outbox.columns]` and restart the relay.",
    ),
    (
        PARKED,
        "The event itself is valid. It waits behind a dead letter of the same aggregate, to keep the order. It is \
         published by itself after that dead letter was retried or discarded. With `dead_letter.order = \"pass\"`, \
         such events do not wait.",
    ),
    (
        DEAD_LETTERS_UNAVAILABLE,
        "The store of dead letters does not answer. An event that can never be published waits until it can be stored \
         there. When the window is full, later events wait, too. Nothing is lost; the cause in the message shows what \
         to fix.",
    ),
    (
        DEAD_LETTERS_MISSING,
        "The store of dead letters does not exist, or the role is not allowed to use it. An event that can never be \
         published would wait, and finally all later events, too. `waljet init` creates the store, and the hint shows \
         the privileges to grant. If the role is not allowed to write to the database, keep dead letters in JetStream: \
         `dead_letter.store = \"nats\"`.",
    ),
    (
        DEAD_LETTERS_TAKEN,
        "Another relay had the slot while this one was suspended, and has taken over the dead letters. It also handles \
         the events that this relay was about to store as dead letters. When this relay has the slot again, it reads \
         all dead letters and continues.",
    ),
    (
        DEAD_LETTERS_FULL,
        "The number of dead letters and parked events has reached `dead_letter.max_events`. The next one waits, and \
         when the window is full, later events wait, too. Nothing is lost: retry or discard dead letters, or raise the \
         limit.",
    ),
    (
        STREAM_AHEAD,
        "The last event in the stream does not belong to the history of the connected database. It is from another \
         cluster, from a timeline that had ended before the event, or from WAL that the server no longer has, for \
         example after a restore or after a failover that lost transactions. Events that the database lost stay in the \
         stream. If it is the same cluster, `waljet run --catch-up` publishes what the database has and the stream \
         lacks. If it is another one, use another stream, or continue with this stream: `waljet run --accept-gap`.",
    ),
    (
        OTHER_CLUSTER,
        "The server has another system identifier than before: another cluster answers at the address. Nothing was \
         reported to its slot. Correct `postgres.url`, or find out what happened to the database; then continue with \
         `waljet run --accept-gap`. If the database of a [polling relay](polling.md#after-a-failover-or-a-restore) was \
         restored into another cluster, use `waljet run --catch-up`.",
    ),
    (
        DATABASE_CHANGED,
        "The database lacks transactions whose events were published: it was restored, its volume went back to a \
         snapshot, or the server that took over never had them. These events stay in the stream, and consumers may \
         have processed them. `waljet run --catch-up` publishes what the database has and the stream lacks. A polling \
         relay also reports this after each change of the timeline.",
    ),
    (
        OUTBOX_RENAMED,
        "The outbox table was renamed, or moved to another schema, while the relay was running, and it has rows under \
         the new name. Nothing after them is confirmed. Set `outbox.table` to the new name and restart the relay, or \
         rename the table back. The waiting rows are published in both cases.",
    ),
    (
        READ_BACK,
        "The relay has read the stream back from the position where publishing must resume. The messages do not show \
         whether the events at that position are stored, so reading them again would never end. Nothing is published \
         meanwhile. Report this as a bug, with the `Waljet-Position` headers of the messages around that position.",
    ),
    (
        READ_BACK_INCOMPLETE,
        "A warning: some events may be duplicated. Before the relay sends anything, it reads from the stream which \
         events past the confirmed position are already stored. The stream no longer contains all of these messages: \
         it was purged, messages expired, were deleted, rolled up or consumed from a work queue, or too many of them \
         have no readable position. The relay sends the events again, because a loss would be worse. If the stream had \
         stored one of them longer ago than its duplicate window, it contains or delivers that event twice, with the \
         same `Nats-Msg-Id`. `waljet_read_back_unsure_events_total` counts the events that may be duplicated, and the \
         log shows the first one. To prevent this, let the stream keep its messages for longer than the relay or its \
         slot may be behind.",
    ),
    (
        SAME_ID,
        "Two events have the same id, and the broker stores only the first one within its duplicate window. The second \
         one is a dead letter: give it another id with `waljet dead-letters edit NUMBER --set id=VALUE`, and retry it. \
         A catch-up or a backfill publishes nothing and ends with exit code 4 until the rows that it names have other \
         ids. Make the ids unique: with a primary key on the id alone, and with `outbox.id_prefix` if other relays \
         publish to the stream. As a warning, the code means: the broker already had an event's id, but the stream no \
         longer has the message. It is unknown then whether that message was the same event; the event counts as \
         stored.",
    ),
    (
        CHECKPOINT_UNSAVED,
        "The checkpoint cannot be stored. Events are still published, but no later position is reported to PostgreSQL, \
         so that it keeps the WAL. The relay retries until it succeeds. The cause in the message shows what to fix, \
         such as a revoked privilege or a full disk.",
    ),
    (
        POLL_START,
        "`postgres.source` is `poll`, but the checkpoint comes from a relay that read a slot, was created after a \
         relay had run, or does not cover a table that has rows. `waljet run --catch-up` publishes \
         the rows that the stream lacks, and then polls: see [Change the source](polling.md#change-the-source).",
    ),
    (
        POLL_ROWS,
        "A polling relay had counted rows that it does not find any more, and that are not confirmed as stored. \
         Somebody deleted them, or their table was replaced or removed from the configuration. Or a partition with \
         unread rows was detached: attach it again. `waljet run --catch-up` publishes the rows that \
         are left; you can [rebuild the others](backfill.md). As a warning: a dropped or \
         unreadable partition may have had unread rows.",
    ),
    (
        CHECKPOINT_MISSING,
        "The relay continues without a stored checkpoint, because the table or bucket does not exist or the role is \
         not allowed to use it. It cannot detect then what happens to the slot or the stream while it is not running. \
         `waljet init` creates the store. If the role is not allowed to write to the database, keep the checkpoint in \
         JetStream: `checkpoint.store = \"nats\"`. `checkpoint.store = \"none\"` turns the checkpoint off. A [polling \
         relay](polling.md) does not start without its checkpoint.",
    ),
    (
        PUBLICATION_CHANGED,
        "The publication was changed, or did not contain the outbox table for some time. PostgreSQL skips rows during \
         that time without a message. When the publication is correct again, the relay publishes the missing events \
         from the table and continues, without an operator. It ends with exit code 4 if it cannot do this: the role is \
         not allowed to read the table (`GRANT SELECT`), or `outbox.columns.sequence` is not set. Then run `waljet run \
         --catch-up` later, or continue without these events: `waljet run --accept-gap`.",
    ),
    (
        GAP_PENDING,
        "An earlier run of the relay detected that events may be missing, and no operator has decided how to continue. \
         The message repeats what was detected. `waljet run --catch-up` publishes from the table what the stream \
         lacks, and `waljet run --accept-gap` continues without it.",
    ),
    (
        CATCH_UP_BLIND,
        "A catch-up or a backfill compares the ids of the table's rows with those of the stream's messages. The \
         stream no longer has all messages that it received, and the checkpoint does not show which rows are \
         stored. Some events would be published again, so nothing was done. Compare the table with what consumers \
         have. Publish what is missing with `waljet replay`, then continue with `waljet run --accept-gap`.",
    ),
    (
        NOT_DRAINED,
        "The relay was asked to stop, and some events were not acknowledged within `shutdown.drain_timeout`. Or it had \
         not reached the database yet, so it does not know whether an earlier run left any. Nothing is lost: they were \
         not confirmed, and the next start checks whether the stream contains them.",
    ),
];
