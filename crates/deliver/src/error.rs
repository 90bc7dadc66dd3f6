//! The codes of the deliverer's faults.

use waljet_fault::Code;

/// A file or a value of the configuration cannot be used.
pub const SETTINGS: Code = Code::halt("deliver-settings");
/// The tables do not exist, or cannot be read.
pub const TABLES: Code = Code::halt("deliver-tables");
/// The stream cannot be read.
pub const STREAM: Code = Code::retry("deliver-stream");
/// The stream has lost events that the deliverer has not read, or the database was restored.
pub const GAP: Code = Code::gap("deliver-gap");
/// The log of attempts cannot be used.
pub const ATTEMPTS: Code = Code::retry("deliver-attempt-log");
/// A command about a target cannot be done.
pub const TARGET: Code = Code::halt("target");
/// The credentials of a target are refused, or cannot be read.
pub const CREDENTIALS: Code = Code::halt("target-credentials");
/// The master key is not the one that targets have their secrets from.
pub const MASTER_KEY: Code = Code::halt("deliver-master-key");
/// A target has no event with this id.
pub const EVENT: Code = Code::halt("target-event");
/// Nothing arrives at a target.
pub const UNHEALTHY: Code = Code::retry("target-unhealthy");
/// The deliverer has paused a target.
pub const PAUSED: Code = Code::halt("target-paused");
/// A target does not accept one event.
pub const REFUSED: Code = Code::dead_letter("target-refused");
/// Events of a target have left the stream.
pub const EXPIRED: Code = Code::halt("target-events-expired");
/// The clocks of the deliverer and of a target differ.
pub const CLOCK: Code = Code::retry("target-clock");

/// All codes of this crate, each with what it means and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        SETTINGS,
        "A file or a value of `[deliver]` or `[[targets]]` cannot be used. The message names it. A running deliverer \
         keeps its earlier settings.",
    ),
    (
        TABLES,
        "The tables of webhooks do not exist, or have a row that this version cannot read. `waljet init --deliver` \
         creates them.",
    ),
    (
        STREAM,
        "The deliverer cannot read the stream. If NATS is unavailable, it retries. It stops while the stream does not \
         exist, or removes the messages that others have consumed: it needs `retention: limits`.",
    ),
    (
        GAP,
        "The stream was created again, has lost its newest messages, or has lost messages that the deliverer had \
         not read. Or the database was restored, which may undo rotations of secrets and deletions of targets: \
         repeat them first. `waljet deliver` ends with exit code 4; beside a relay, the deliverer waits. \
         `--accept-gap` [continues](recovery.md#dispatcher-and-deliverer) with what \
         the stream has. If you publish the missing events with `waljet replay`, first add the name of that replay \
         to `deliver.replays`.",
    ),
    (
        ATTEMPTS,
        "The stream `WALJET_ATTEMPTS` cannot be created or read. Events are delivered without it, but `waljet targets \
         show` lists no attempts. Give the NATS user the permissions, or the account room for one more stream.",
    ),
    (TARGET, "A command about a target cannot be done, and nothing was changed. `waljet targets` lists the names."),
    (
        CREDENTIALS,
        "New credentials of a target are not valid, and nothing was changed. Or the stored ones were encrypted with \
         another master key: use that key, or set them again with `waljet targets credentials NAME`.",
    ),
    (
        MASTER_KEY,
        "`deliver.master_key_file` has another key than the one that targets have their secrets from. The deliverer \
         signs with the new secrets, which receivers refuse, and targets with stored credentials get nothing. Put the \
         earlier key back, or [accept the new one](webhooks-operation.md#the-master-key). New headers for a target \
         are refused with this code if they would replace an imported secret that cannot be decrypted.",
    ),
    (
        EVENT,
        "The event that should be discarded is no dead letter. Or the event that should be sent again was not found, or \
         does not match the target's tenant, types and start. \
         `waljet targets resend NAME --since TIME` also reaches events that are too far back to be found by their id.",
    ),
    (
        UNHEALTHY,
        "Five requests in a row to a target have failed, or it has refused 100 without accepting one: then check \
         its secret. Its events wait, and single requests probe it until one succeeds. `waljet targets show NAME` \
         lists the last attempts.",
    ),
    (
        PAUSED,
        "The deliverer has paused a target, because it has answered with 410, or has failed for `deliver.max_outage`. \
         Its events wait for as long as the stream keeps them. `waljet targets resume NAME` sends them, and `waljet \
         targets remove NAME` drops them.",
    ),
    (
        REFUSED,
        "A target has refused this event five times while it accepted others, has failed for it for \
         `deliver.retry_for`, or has answered with one of its `final_statuses`. Or it has refused a resent event \
         with another status than 409. Or the deliverer has crashed three times in a row while it sent only this \
         event. `waljet dead-letters list --target NAME` lists such events. \
         Retry, edit or discard them.",
    ),
    (
        EXPIRED,
        "Events have left the stream before a target got them. Its later events are delivered. To send the missing \
         ones, add a name to `deliver.replays` and run `waljet replay` with that name. To avoid it, let the stream \
         keep messages for longer than `deliver.max_outage`.",
    ),
    (
        CLOCK,
        "The header `Date` of a target's answer differs from the deliverer's clock by a minute or more. Receivers \
         refuse signatures from 5 minutes on. If this is logged for many targets, correct the clock of the deliverer's \
         machine.",
    ),
];
