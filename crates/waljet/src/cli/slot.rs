//! `waljet slot`: shows, creates, drops and advances the replication slot.

use std::time::Duration;

use clap::Subcommand;
use waljet_event::Lsn;
use waljet_job::units::{format_duration, human_bytes};
use waljet_job::{Exit, Failure};
use waljet_ops::slot::{self, Growth, Slots};
use waljet_postgres::slot::DEFAULT_CREATE_TIMEOUT;
use waljet_postgres::{Failover, SlotState, WalHolder};

use super::{Global, block_on, duration, effect};
use crate::render::{plain_text, table, table_of, value_text};

/// Show, create, drop or advance the replication slot.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show the slot's state, how much WAL it retains, how fast that WAL grows, and the time left until the WAL limit
    Show {
        /// Measure the growth of the WAL for this long; 0s skips the measurement
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "1s")]
        sample: Duration,
        /// Show all slots on the server
        #[arg(long)]
        all: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Create the slot; it captures the events committed from then on
    Create {
        /// Create a failover slot, which is synchronized to standby servers (PostgreSQL 17 and later)
        #[arg(long)]
        failover: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Drop the slot; events that the relay has not confirmed can then no longer be read from the WAL
    Drop {
        /// Drop the slot; without this flag, a dry run counts the events that would be lost
        #[arg(long)]
        yes: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Advance the slot's confirmed position; unpublished events before the new position are never published
    Advance {
        /// The new position, such as 16/B374D848
        #[arg(long, value_name = "LSN", value_parser = super::pasted::<Lsn>)]
        to: Lsn,
        /// Move the slot; without this flag, a dry run counts the events that would be lost
        #[arg(long)]
        yes: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Runs the command.
pub(crate) fn run(global: &Global, command: &Command) -> Result<Exit, Failure> {
    let relay = &global.load_quietly()?.relay;
    let (change, json) = match *command {
        Command::Show { sample, all, json } => {
            return global.print(block_on(slot::show(relay, all, sample))?, json, format_slots);
        }
        Command::Create { failover, json } => {
            block_on(waljet_ops::init::check_before_slot(relay))?;
            let created =
                slot::create(relay, if failover { Failover::On } else { Failover::Off }, DEFAULT_CREATE_TIMEOUT);
            return global.print(block_on(slot::reporting_waits(&global.terminal(), created))?, json, format_one_slot);
        }
        Command::Drop { yes, json } => (slot::drop(relay, effect(yes)), json),
        Command::Advance { to, yes, json } => (slot::advance(relay, to, effect(yes)), json),
    };
    global.print(block_on(change)?, json, |before| format_one_slot(&before.state))
}

fn format_one_slot(state: &SlotState) -> String {
    table_of(COLUMNS, std::slice::from_ref(state), row)
}

const COLUMNS: [&str; 7] = ["slot", "database", "active", "confirmed", "WAL kept", "safe", "wal_status"];

/// Formats slots with their WAL growth, followed by anything else that prevents old WAL from being removed.
fn format_slots(Slots(slots): &Slots) -> String {
    let mut rows = vec![COLUMNS.iter().chain(&["grows", "safe for"]).map(|&name| name.to_owned()).collect()];
    rows.extend(slots.iter().map(|slot| [&row(&slot.state)[..], &growth(slot.growth)].concat()));
    let holders = slots.iter().flat_map(|slot| slot.held_back.iter().flatten());
    holders.fold(table(&rows), |text, WalHolder { what, remedy }| {
        format!("{text}old WAL is kept by {}\n  hint: {}\n", plain_text(what), plain_text(remedy))
    })
}

fn row(state: &SlotState) -> [String; 7] {
    let invalidated = state.invalidation_reason.as_ref().map(|reason| format!(" ({reason})"));
    [
        state.name.clone(),
        value_text(&state.database),
        state.active_pid.map_or_else(|| "no".to_owned(), |pid| format!("PID {pid}")),
        value_text(&state.confirmed_flush.map(|lsn| lsn.to_string())),
        value_text(&state.retained_bytes.map(human_bytes)),
        state.safe_wal_size.map_or_else(|| "no limit".to_owned(), |bytes| human_bytes(bytes.try_into().unwrap_or(0))),
        format!("{}{}", value_text(&state.wal_status), invalidated.unwrap_or_default()),
    ]
}

/// Formats the growth rate of the retained WAL, and the time until it reaches the limit.
fn growth(growth: Option<Growth>) -> [String; 2] {
    let speed = growth.map(|Growth { retained_bytes_per_second: bytes, .. }| {
        format!("{}{}/s", if bytes < 0 { "-" } else { "" }, human_bytes(bytes.unsigned_abs()))
    });
    let left = growth.and_then(|growth| growth.seconds_to_limit).map(Duration::from_secs).map(format_duration);
    [value_text(&speed), value_text(&left)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state() -> SlotState {
        SlotState {
            name: "waljet".into(),
            plugin: Some("pgoutput".into()),
            database: Some("shop".into()),
            temporary: false,
            two_phase: false,
            active_pid: Some(12),
            confirmed_flush: Some(Lsn(0x1000)),
            restart_lsn: Some(Lsn(0x800)),
            wal_status: Some("reserved".into()),
            retained_bytes: Some(0x1000),
            catalog_age: Some(7),
            safe_wal_size: None,
            invalidation_reason: None,
            failover: None,
            synced: None,
            inactive_since: None,
            waits_for: None,
        }
    }

    #[test]
    fn a_slot_is_one_row() {
        assert_eq!(row(&state()), ["waljet", "shop", "PID 12", "0/1000", "4.0 KiB", "no limit", "reserved"]);
        let lost =
            SlotState { wal_status: Some("lost".into()), invalidation_reason: Some("wal_removed".into()), ..state() };
        assert_eq!(row(&lost)[6], "lost (wal_removed)");
        let grows = Growth { wal_bytes_per_second: 1000, retained_bytes_per_second: 1000, seconds_to_limit: Some(7) };
        assert_eq!(growth(Some(grows)), ["1000 B/s", "7s"]);
    }
}
