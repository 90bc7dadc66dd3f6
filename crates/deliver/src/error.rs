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
        "The tables for webhooks do not exist, or they have a row that this version of waljet cannot read. `waljet \
         init --deliver` creates the tables.",
    ),
    (
        STREAM,
        "The deliverer cannot read the stream. If NATS is unavailable, the deliverer retries. It sends nothing while \
         the stream does not exist, or while the stream removes messages that other readers have consumed. The stream \
         needs `retention: limits`.",
    ),
    (
        GAP,
        "The deliverer has stopped for one of two reasons. Either the stream was created again, lost its newest \
         messages, or lost messages that the deliverer had not read. Or the database was restored. A restore undoes \
         the changes since the backup. So if you have replaced secrets or deleted targets since the backup, first \
         replace or delete them again. Then run `waljet repair --yes --accept-gap` to \
         [continue](../run/recovery.md#dispatcher-and-deliverer) with the events that the stream has. Until then, \
         `waljet deliver` exits with 4, and a deliverer inside `waljet run` waits. If you publish the missing \
         events with `waljet replay`, add the name of that replay to `deliver.replays` before you start the replay.",
    ),
    (
        ATTEMPTS,
        "The deliverer cannot create or read the stream `WALJET_ATTEMPTS`, in which it logs its requests. Webhooks are \
         still delivered, but `waljet targets show` lists no attempts. Give the NATS user the permissions for that \
         stream, or raise the account's limits so that one more stream fits. With the built-in NATS server of \
         `waljet serve`, the log is the table `waljet.target_attempt`, which `waljet init --deliver` creates.",
    ),
    (
        TARGET,
        "A command about a webhook target was refused, and nothing was changed. The message says why. `waljet targets` \
         lists the names of all targets.",
    ),
    (
        CREDENTIALS,
        "Either the new credentials for a target are not valid; then nothing was changed. Or the target's stored \
         credentials were encrypted with another master key. In that case, use that master key, or store the \
         credentials again with `waljet targets credentials NAME`.",
    ),
    (
        MASTER_KEY,
        "The key in `deliver.master_key_file` is not the key from which the secrets of the targets were derived. The \
         deliverer signs with the new secrets, so receivers refuse its requests. Targets with stored credentials get \
         no requests at all. Put the earlier key back, or [accept the new \
         key](../advanced/webhooks-operation.md#the-master-key). New headers for a target are refused with this code, \
         too, if the master key does not decrypt its stored credentials. These credentials may contain a secret that \
         you have imported, and replacing them would lose that secret. In that case, send the secret together with the \
         headers.",
    ),
    (
        EVENT,
        "You tried to discard an event that is not a dead letter of the target. Or you tried to send an event again \
         that was not found, or that is not meant for the target: it has another tenant or type, or is from before the \
         target's start. If an event is too old to be found by its id, use `waljet targets resend NAME --since TIME`.",
    ),
    (
        UNHEALTHY,
        "Five requests in a row to a target have failed, or the target has refused 100 requests without accepting any. \
         In the second case, check that the receiver has the right secret. The target's events wait, and the deliverer \
         tests the target with single requests until a request succeeds. `waljet targets show NAME` lists the last \
         attempts.",
    ),
    (
        PAUSED,
        "The deliverer has paused a target, because the target answered with status 410, or failed for as long as \
         `deliver.max_outage`. The target's events wait for as long as the stream keeps them, or \
         [as copies](../advanced/webhooks-operation.md#waiting-events-and-the-cleanup). `waljet targets resume \
         NAME` sends these events. `waljet targets remove NAME` removes the target and drops them. `waljet \
         dead-letters list` shows this code for the parked events of any paused target.",
    ),
    (
        REFUSED,
        "An event has become a dead letter of a target, for one of five reasons. The target \
         [refused](../build/webhooks.md#one-event-fails) the event five times while it accepted other events. Or you \
         had the event [sent again](../build/webhooks.md#send-events-again), and the target refused this repeat with \
         another status than 409. Or the event failed for as long as `deliver.retry_for`. Or the target answered with \
         a status in its `final_statuses`. Or the deliverer crashed three times in a row while it was sending only \
         this event. `waljet dead-letters list --target NAME` lists such events. You can retry, edit or discard them.",
    ),
    (
        EXPIRED,
        "Events were removed before a target got them: from the stream, or with the built-in NATS server from the \
         outbox. Later events are still delivered. If the outbox has their rows, choose a name for a replay, add it to \
         `deliver.replays`, and run `waljet replay` with `--run` and that name. Otherwise, your service has to publish \
         them again. `waljet status` reports the loss until you run `waljet targets accept-gap --yes`. To prevent \
         this, keep events for longer than `deliver.max_outage`.",
    ),
    (
        CLOCK,
        "The header `Date` in a target's answer differs from the deliverer's clock by a minute or more. Receivers \
         refuse signatures if the clocks differ by 5 minutes or more. If this is logged for many targets, correct the \
         clock of the deliverer's machine.",
    ),
];
