//! The stable error codes of the deliverer, and their explanations.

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
/// A command about a target was rejected.
pub const TARGET: Code = Code::halt("target");
/// A target's credentials are invalid, or cannot be decrypted.
pub const CREDENTIALS: Code = Code::halt("target-credentials");
/// The master key is not the one from which the targets' secrets were derived.
pub const MASTER_KEY: Code = Code::halt("deliver-master-key");
/// A target has no event with this id.
pub const EVENT: Code = Code::halt("target-event");
/// A target accepts no requests, so its circuit breaker is open.
pub(crate) const UNHEALTHY: Code = Code::retry("target-unhealthy");
/// The deliverer has paused a target.
pub const PAUSED: Code = Code::halt("target-paused");
/// An event has become a dead letter of a target.
pub const REFUSED: Code = Code::dead_letter("target-refused");
/// Events were removed from the stream before a target received them.
pub const EXPIRED: Code = Code::halt("target-events-expired");
/// The clocks of the deliverer and of a target differ.
pub(crate) const CLOCK: Code = Code::retry("target-clock");

/// What to do while the events of targets wait because no event type is public.
pub const PUBLIC_TYPES_HINT: &str = "list all types that customers may see, in one transaction: INSERT INTO \
    waljet.public_event_type (pattern) VALUES ('TYPE'), ('TYPE')";

/// All error codes of this crate, each with what happened, the usual cause, and what to do.
pub const CODES: &[(Code, &str)] = &[
    (
        SETTINGS,
        "A setting in `[deliver]` or `[[targets]]` is invalid. Usually a file that it names is missing, unreadable or \
         malformed. Correct the setting or the file that the message names. Until then, a running deliverer keeps its \
         earlier settings.",
    ),
    (
        TABLES,
        "The webhook tables are missing, or contain a row that this version of waljet cannot read. Usually the tables \
         were never created in this database. Run `waljet init --deliver` to do that.",
    ),
    (
        STREAM,
        "The deliverer cannot read the stream, so it sends no webhooks. Usually NATS is unavailable; the deliverer \
         then retries and resumes automatically. Otherwise, the stream does not exist, or it deletes messages once \
         they are consumed. Check that NATS is reachable, and that the stream exists and has `retention: limits`.",
    ),
    (
        GAP,
        "The deliverer has stopped, because targets may miss events or changes to targets may be lost. Either the \
         stream was created again, lost its newest messages, or lost messages that the deliverer had not read; or the \
         database was restored from a backup. After a restore, first replace any secrets and delete any targets that \
         you had replaced or deleted since the backup. Then run `waljet repair --yes --accept-gap` to \
         [continue](recovery.md#dispatcher-and-deliverer) with the events that the stream has. Until then, \
         `waljet deliver` exits with code 4, and a deliverer inside `waljet run` waits. If you republish the missing \
         events with `waljet replay`, add the name of that replay to `deliver.replays` before you start the replay.",
    ),
    (
        ATTEMPTS,
        "The deliverer cannot create or read the `WALJET_ATTEMPTS` stream, in which it logs its requests. Webhooks are \
         still delivered, but `waljet targets show` lists no attempts. Usually the NATS user lacks permissions, or the \
         account has reached its limits. Give the user the permissions for that stream, or raise the limits so that \
         one more stream fits. With the built-in NATS server of `waljet serve`, the log is the \
         `waljet.target_attempt` table instead; create it with `waljet init --deliver`.",
    ),
    (
        TARGET,
        "A command about a webhook target was rejected, and nothing was changed. Usually no target has that name, or \
         your role may not change the target. The message gives the reason. Run `waljet targets` to list the names \
         of all targets.",
    ),
    (
        CREDENTIALS,
        "A target's credentials are invalid or cannot be decrypted. If you were setting new credentials, a header or \
         the secret is invalid, and nothing was changed: correct what the message names. Otherwise, the stored \
         credentials were encrypted with another master key: use that master key, or store the credentials again with \
         `waljet targets credentials NAME`.",
    ),
    (
        MASTER_KEY,
        "The master key is not the key from which the targets' secrets were derived, so receivers would reject its \
         signatures. The deliverer sends nothing, and the events wait. Usually the key was generated again, or belongs \
         to another environment. Restore the earlier key, or \
         [accept the new key](../webhooks/operations.md#the-master-key). New headers for a target are also \
         rejected with this code if the master key cannot decrypt the target's stored credentials, because replacing \
         them could lose a secret that you imported. In that case, send the secret together with the headers.",
    ),
    (
        EVENT,
        "The event that you tried to discard or resend was not found for this target. Only a dead letter (an event \
         that is no longer retried) can be discarded. For a resend, usually the id is wrong, or the event has another \
         tenant or type, or is older than the target. Check the id and the target's settings. If the event is too old \
         to be found by its id, use `waljet targets resend NAME --since TIME`.",
    ),
    (
        UNHEALTHY,
        "Five requests in a row to a target have failed, or the target has rejected 100 requests without accepting \
         any. In the first case, the endpoint is usually down; in the second, the receiver usually has the wrong \
         secret. Run `waljet targets show NAME` to see the last attempts, and fix the endpoint or its secret. The \
         target's events wait, and the deliverer probes it with single requests until one succeeds.",
    ),
    (
        PAUSED,
        "The deliverer has paused a target. The target either responded with status 410, or failed for as long as \
         `deliver.max_outage`. Its events wait for as long as the stream keeps them, or \
         [as copies](../webhooks/operations.md#waiting-events-and-the-cleanup) in the database. Fix the \
         endpoint and run `waljet targets resume NAME` to send the events, or run `waljet targets remove NAME` to drop \
         the target and its events. `waljet dead-letters list` also shows this code for the parked events of any \
         paused target.",
    ),
    (
        REFUSED,
        "An event has become a dead letter of a target: the deliverer no longer retries it. Usually the target \
         [rejected](../webhooks/guide.md#one-event-fails) the event five times while it accepted other events. There \
         are four other causes: the target rejected a [resent event](../webhooks/guide.md#send-events-again) with a \
         status other than 409; the event failed for as long as `deliver.retry_for`; the target responded with a \
         status in its `final_statuses`; or the deliverer crashed three times in a row while sending only this event. \
         Run `waljet dead-letters list --target NAME` to see these events, and then retry, edit or discard them.",
    ),
    (
        EXPIRED,
        "Events were removed before a target received them: from the stream or, with the built-in NATS server, from \
         the outbox. Later events are still delivered. Usually the target was down or paused for longer than events \
         are kept. If the outbox still has the rows, choose a name for a replay, add it to `deliver.replays`, and run \
         `waljet replay` with `--run` and that name. Otherwise, your service must publish the events again. \
         `waljet status` reports the loss until you run `waljet targets accept-gap --yes`. To prevent this, keep \
         events for longer than `deliver.max_outage`.",
    ),
    (
        CLOCK,
        "The `Date` header in a target's response differs from the deliverer's clock by a minute or more. Receivers \
         reject signatures if the clocks differ by 5 minutes or more. Usually one of the two machines does not \
         synchronize its clock. If this is logged for many targets, correct the clock of the deliverer's machine. \
         Otherwise, ask the target's owner to correct theirs.",
    ),
];
