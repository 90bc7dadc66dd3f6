//! The webhook step of `waljet wait`: checks whether each target (endpoint) has accepted its events up to a given
//! sequence. It reads the progress that the deliverer (the webhook sender) has saved in PostgreSQL.

use serde::Deserialize;
use waljet_config::Config;
use waljet_deliver::AfterDeadLetter;
use waljet_deliver::error::{PUBLIC_TYPES_HINT, TABLES};
use waljet_fault::Remedy::StartDeliverer;
use waljet_fault::hint::command;
use waljet_fault::{Fault, shell_operand, shell_option};
use waljet_job::halt;
use waljet_postgres::SqlSession;

use super::report::Unfinished;
use crate::overview::SystemPart;
use crate::streams::Streams;

/// A query that returns a row if the database has ever had a target. It needs no privilege, and works without the
/// table.
const HAS_HAD_TARGETS_QUERY: &str = "SELECT 1 FROM pg_class
    WHERE relname = 'target' AND relnamespace = to_regnamespace('waljet') AND pg_relation_size(oid) > 0";

pub(super) struct TargetProgress<'a> {
    config: &'a Config,
    database: &'a SqlSession,
    streams: &'a Streams,
}

/// What the deliverer has saved.
#[derive(Deserialize)]
struct Saved {
    has_targets: bool,
    /// Whether a deliverer is running.
    runs: bool,
    /// The sequence up to which the deliverer has read the stream.
    head: u64,
    /// Whether a change of a target, or a request to send events again, is not applied yet.
    has_changes: bool,
    /// The targets that have waiting events or dead letters.
    targets: Vec<SavedTarget>,
}

#[derive(Deserialize)]
struct SavedTarget {
    name: String,
    paused: bool,
    awaits_public_types: bool,
    /// Whether the target has unfinished events up to the end, other than those parked behind a dead letter.
    waits: bool,
    failures_in_a_row: u64,
    dead_letters: u64,
}

impl<'a> TargetProgress<'a> {
    pub(super) fn new(config: &'a Config, database: &'a SqlSession, streams: &'a Streams) -> Self {
        Self { config, database, streams }
    }

    /// Returns what the deliverer and the targets have not finished up to sequence `end`.
    pub(super) async fn unfinished(&self, end: u64) -> Result<Vec<Unfinished>, Fault> {
        let relay = &self.config.relay;
        let is_configured = !self.config.deliver.options.targets.is_empty();
        if !is_configured && self.database.first_column("look for targets", HAS_HAD_TARGETS_QUERY).await?.is_empty() {
            return Ok(Vec::new());
        }
        let saved = self.read(end).await?;
        // Whether the stream has an event up to `end` that the deliverer has not read yet.
        let has_unread = saved.head < end && {
            let stream = self.streams.open_after(&relay.stream.stream, saved.head).await?;
            // If unread events expired while no deliverer ran, they were never sent, so they count as unfinished.
            let has_missed = !saved.runs && saved.head > 0 && stream.bounds.first > saved.head + 1;
            has_missed
                || stream.next(&relay.stream.subject_space, saved.head + 1).await?.is_some_and(|(next, _)| next <= end)
        };
        let mut unfinished = Vec::new();
        let is_behind = (saved.has_targets || is_configured) && end > 0 && (has_unread || saved.has_changes);
        if !saved.runs && (is_behind || saved.targets.iter().any(|target| target.waits)) {
            unfinished.push(Unfinished::waiting(SystemPart::Webhooks, "", "no deliverer runs").hint(StartDeliverer));
        } else if is_behind {
            unfinished.push(Unfinished::waiting(SystemPart::Webhooks, "", "the deliverer has not read all events yet"));
        }
        for target in &saved.targets {
            if target.waits {
                unfinished.push(target.waiting());
            }
            if target.dead_letters > 0 {
                let flag = shell_option("--target", &target.name);
                unfinished.push(Unfinished::dead(SystemPart::Target, &target.name, (target.dead_letters, 0), &flag));
            }
        }
        Ok(unfinished)
    }

    /// Reads the saved progress in one statement. The deliverer advances its position and writes rows for the waiting
    /// events together, so separate reads could miss an event.
    ///
    /// The query returns a [`Saved`] as JSON. It has one condition for each way in which a target can still wait:
    ///
    /// 1. The deliverer has saved no state for the target yet, and the target's events begin before `end`.
    /// 2. The target has fallen behind the deliverer, and its own position (`behind`) is before `end`.
    /// 3. The target has a row for an event up to `end` that is neither dead nor discarded. An event that is parked
    ///    behind a dead letter of its aggregate does not count, because waiting does not help it.
    async fn read(&self, end: u64) -> Result<Saved, Fault> {
        let parks = self.config.deliver.options.limits.after_dead_letter == AfterDeadLetter::Park;
        let query = format!(
            r#"SELECT json_build_object(
                'has_targets', EXISTS (SELECT FROM waljet.target),
                'runs', EXISTS (SELECT FROM waljet.delivery WHERE lease_until >= now()),
                'head', coalesce((SELECT head FROM waljet.delivery), 0),
                'has_changes', EXISTS (SELECT FROM waljet.target_change),
                'targets', (SELECT coalesce(json_agg(listed), '[]') FROM (
                    SELECT * FROM (
                        SELECT t.name, t.paused, coalesce(s.failures_in_a_row, 0) AS failures_in_a_row,
                            NOT (t.configured OR t.private_types OR EXISTS (SELECT FROM waljet.public_event_type))
                                AS awaits_public_types,
                            s.target IS NULL AND t.start_after < {end}
                                OR ((s.behind ->> 'after')::bigint < {end}) IS TRUE
                                OR EXISTS (SELECT FROM waljet.target_event e
                                    WHERE target = t.id AND sequence <= {end} AND state NOT IN ('dead', 'discarded')
                                        AND NOT ({parks} AND state = 'waiting' AND t."order" = 'aggregate'
                                            AND EXISTS (SELECT FROM waljet.target_event
                                                WHERE target = t.id AND key = e.key AND sequence < e.sequence
                                                    AND state = 'dead'))) AS waits,
                            (SELECT count(*) FROM waljet.target_event WHERE target = t.id AND state = 'dead')
                                AS dead_letters
                        FROM waljet.target t LEFT JOIN waljet.target_state s ON s.target = t.id) judged
                    WHERE waits OR dead_letters > 0 ORDER BY waits DESC, name) listed))"#
        );
        let found = self.database.first_column("read the progress of the targets", &query).await?;
        serde_json::from_str(&found.concat())
            .map_err(|error| halt(TABLES, "could not read the progress of the webhook targets").cause(error))
    }
}

impl SavedTarget {
    fn waiting(&self) -> Unfinished {
        if self.awaits_public_types {
            return Unfinished::waiting(SystemPart::Target, &self.name, "no event type is public")
                .hint(PUBLIC_TYPES_HINT);
        }
        let (what, verb) = match self.failures_in_a_row {
            _ if self.paused => ("it is paused", "resume"),
            0 => ("it has not accepted all webhooks yet", "show"),
            _ => ("its last request has failed; more attempts follow", "show"),
        };
        Unfinished::waiting(SystemPart::Target, &self.name, what)
            .hint(command(format!("targets {verb} {}", shell_operand(&self.name))))
    }
}
