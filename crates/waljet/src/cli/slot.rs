//! `waljet slot`: shows, creates, drops and advances the replication slot.

use std::time::Duration;

use clap::Subcommand;
use serde::Serialize;
use serde_json::{Value, json};
use waljet_event::Lsn;
use waljet_pipeline::Confirmed;
use waljet_postgres::error::SLOT_MISSING;
use waljet_postgres::slot::{self, DEFAULT_CREATE_WAIT};
use waljet_postgres::{ConnectOptions, Failover, SharedControl, SlotState, WalHolder, identify};

use super::{Global, confirmed, runtime};
use crate::render::{data, note, table};
use waljet_job::halt;
use waljet_job::units::{format_duration, human_bytes, parse_duration};
use waljet_job::{Exit, Failure};
use waljet_relay::checkpoint::Store;
use waljet_relay::new_slot::BeforeNewSlot;

/// Show, create, drop or advance the replication slot.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print the slot's state, how much WAL the server keeps for it, how fast that grows, and for how long it is safe
    Show {
        /// Measure the growth for this long; 0s: do not measure
        #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "1s")]
        sample: Duration,
        /// Print all slots of the server
        #[arg(long)]
        all: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Create the slot; it sends the events that are committed afterwards
    Create {
        /// Let standbys copy the slot (PostgreSQL 17 and later)
        #[arg(long)]
        failover: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Drop the slot: events that were not confirmed can never be read from it again
    Drop {
        /// Drop the slot; without this flag, only show what would be lost
        #[arg(long)]
        yes: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Move the slot's confirmed position forward: events before it are never published
    Advance {
        /// The new position, such as 16/B374D848
        #[arg(long, value_name = "LSN")]
        to: Lsn,
        /// Move the slot; without this flag, only show what would be lost
        #[arg(long)]
        yes: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
}

/// Runs the command.
pub(crate) fn run(global: &Global, command: &Command) -> Result<Exit, Failure> {
    let config = global.load_quietly()?;
    let (connect, name) = (&config.source.connect, config.source.slot.as_str());
    runtime()?.block_on(async {
        match command {
            Command::Show { sample, all, json } => {
                let read = async || {
                    Ok::<_, Failure>(if *all {
                        slot::list(connect).await?
                    } else {
                        vec![existing(connect, name).await?]
                    })
                };
                let before = read().await?;
                tokio::time::sleep(*sample).await;
                let now = if sample.is_zero() { before.clone() } else { read().await? };
                let of = |slot: &SlotState| before.iter().find(|before| before.name == slot.name);
                let growth = now.iter().map(|now| of(now).and_then(|before| Growth::between(before, now, *sample)));
                let held_back = slot::held_back(connect, name).await?;
                show(&now, &growth.collect::<Vec<_>>(), (name, &held_back), Form::of(*json))?;
            }
            Command::Create { failover, json } => {
                let failover = if *failover { Failover::On } else { Failover::Off };
                let before = Box::pin(BeforeNewSlot::read(&config)).await;
                let state = slot::create(connect, name, failover, DEFAULT_CREATE_WAIT).await?;
                Box::pin(before.compare(&config, &crate::progress::Terminal)).await;
                print(&[state], Form::of(*json))?;
            }
            Command::Drop { yes, json } => {
                let state = existing(connect, name).await?;
                print(std::slice::from_ref(&state), Form::of(*json))?;
                confirmed(*yes, &format!("dropping slot {name:?} loses what was committed {}", range(&state, None)))?;
                slot::drop(connect, name).await?;
                note(&format!("dropped slot {name:?}"));
            }
            Command::Advance { to, yes, json } => {
                let state = existing(connect, name).await?;
                print(std::slice::from_ref(&state), Form::of(*json))?;
                let loses = format!("advancing slot {name:?} loses what was committed {}", range(&state, Some(*to)));
                confirmed(*yes, &loses)?;
                // First, because the slot cannot be moved back if this fails.
                let history = Box::pin(identify(connect)).await?;
                let advanced = slot::advance(connect, name, *to).await?;
                note(&format!("advanced slot {name:?} from {} to {}", advanced.from, advanced.to));
                let to = Confirmed { history, lsn: advanced.to };
                Store::new(&config, SharedControl::default()).moved(to).await?;
            }
        }
        Ok(Exit::Done)
    })
}

fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).ok_or_else(|| "expected a duration such as 10s".to_owned())
}

/// How the WAL that is kept for a slot changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
struct Growth {
    /// WAL that the server writes, in bytes per second.
    wal_bytes_per_second: u64,
    /// The growth of the retained WAL per second; negative while the relay catches up.
    retained_bytes_per_second: i64,
    /// The time until the slot reaches its limit at this rate; `None` if it does not grow or has no limit.
    seconds_to_limit: Option<u64>,
}

impl Growth {
    /// Compares two samples; `None` if a position is unknown, or no time passed between them.
    fn between(before: &SlotState, now: &SlotState, time: Duration) -> Option<Self> {
        let millis = i64::try_from(time.as_millis()).ok().filter(|millis| *millis > 0)?;
        let retained = |slot: &SlotState| i64::try_from(slot.retained_bytes?).ok();
        let end = |slot: &SlotState| Some(i64::try_from(slot.restart_lsn?.0).ok()? + retained(slot)?);
        let per_second = |bytes: i64| bytes.saturating_mul(1000) / millis;
        let written = u64::try_from(per_second(end(now)? - end(before)?)).unwrap_or(0);
        let grown = per_second(retained(now)? - retained(before)?);
        // The limit is in WAL that is written, whatever the slot does meanwhile.
        let safe = now.safe_wal_size.and_then(|safe| u64::try_from(safe).ok());
        let seconds_to_limit = safe.filter(|_| grown > 0).and_then(|safe| safe.checked_div(written));
        Some(Self { wal_bytes_per_second: written, retained_bytes_per_second: grown, seconds_to_limit })
    }

    /// Formats the growth, and the time until the limit is reached.
    fn cells(growth: Option<&Self>) -> [String; 2] {
        let Some(growth) = growth else { return ["-".to_owned(), "-".to_owned()] };
        let bytes = human_bytes(growth.retained_bytes_per_second.unsigned_abs());
        let sign = if growth.retained_bytes_per_second < 0 { "-" } else { "" };
        let left = growth.seconds_to_limit.map(|seconds| format_duration(Duration::from_secs(seconds)));
        [format!("{sign}{bytes}/s"), left.unwrap_or_else(|| "-".to_owned())]
    }
}

/// Prints slots with their growth. As JSON, a single slot is an object, otherwise it is an array. For the relay's own slot, it also names
/// what else keeps old WAL.
fn show(
    states: &[SlotState],
    growth: &[Option<Growth>],
    (own, held_back): (&str, &[WalHolder]),
    form: Form,
) -> Result<(), Failure> {
    if form == Form::Json {
        let all = states.iter().zip(growth).map(|(state, growth)| {
            let mut value = json!(state);
            value["growth"] = json!(growth);
            if state.name == own {
                value["held_back"] = json!(held_back);
            }
            value
        });
        let all: Vec<Value> = all.collect();
        let value = if let [one] = all.as_slice() { one.clone() } else { json!(all) };
        return data(&format!("{value:#}\n"));
    }
    let mut rows = vec![heading()];
    rows[0].extend(["grows", "safe for"].map(str::to_owned));
    rows.extend(
        states.iter().zip(growth).map(|(state, growth)| [row(state), Growth::cells(growth.as_ref()).to_vec()].concat()),
    );
    let line = |WalHolder { what, remedy }: &WalHolder| format!("old WAL is kept by {what}\n  hint: {remedy}\n");
    data(&format!("{}{}", table(&rows), held_back.iter().map(line).collect::<String>()))
}

/// How states are printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Text,
    Json,
}

impl Form {
    fn of(json: bool) -> Self {
        if json { Self::Json } else { Self::Text }
    }
}

/// Reads the slot, and fails if it does not exist.
async fn existing(connect: &ConnectOptions, name: &str) -> Result<SlotState, Failure> {
    let missing = || {
        halt(SLOT_MISSING, format!("slot {name:?} does not exist")).hint("waljet init or waljet slot create creates it")
    };
    slot::show(connect, name).await?.ok_or_else(|| missing().into())
}

/// Says which part of the WAL would not be read any more.
fn range(state: &SlotState, to: Option<Lsn>) -> String {
    let from = state.confirmed_flush.unwrap_or(Lsn::ZERO);
    let end = to.or(state.restart_lsn.zip(state.retained_bytes).map(|(start, bytes)| Lsn(start.0 + bytes)));
    match end {
        Some(end) => {
            format!("from {from} to {end} ({} of WAL) and was not published", human_bytes(end.bytes_since(from)))
        }
        None => format!("from {from} on and was not published"),
    }
}

/// Prints slots as a table or as JSON. As JSON, a single slot is an object, otherwise it is an array.
fn print(states: &[SlotState], form: Form) -> Result<(), Failure> {
    if form == Form::Json {
        let value = if let [state] = states { json!(state) } else { json!(states) };
        return data(&format!("{value:#}\n"));
    }
    let mut rows = vec![heading()];
    rows.extend(states.iter().map(row));
    data(&table(&rows))
}

fn heading() -> Vec<String> {
    ["slot", "database", "active", "confirmed", "WAL kept", "safe", "wal_status"].map(str::to_owned).to_vec()
}

/// Returns the cells of one slot.
fn row(state: &SlotState) -> Vec<String> {
    let unknown = || "-".to_owned();
    let invalidated = state.invalidation_reason.as_ref().map(|reason| format!(" ({reason})"));
    vec![
        state.name.clone(),
        state.database.clone().unwrap_or_else(unknown),
        state.active_pid.map_or_else(|| "no".to_owned(), |pid| format!("PID {pid}")),
        state.confirmed_flush.map_or_else(unknown, |lsn| lsn.to_string()),
        state.retained_bytes.map_or_else(unknown, human_bytes),
        state
            .safe_wal_size
            .map_or_else(|| "no limit".to_owned(), |bytes| human_bytes(u64::try_from(bytes).unwrap_or(0))),
        format!("{}{}", state.wal_status.as_deref().unwrap_or("-"), invalidated.unwrap_or_default()),
    ]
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
    fn growth_shows_how_long_the_slot_is_safe() {
        let at = |restart, retained, safe| SlotState {
            restart_lsn: Some(Lsn(restart)),
            retained_bytes: Some(retained),
            safe_wal_size: safe,
            ..SlotState::default()
        };
        let growth = |before, now| Growth::between(&before, &now, Duration::from_secs(2)).unwrap();
        let stands = growth(at(100, 1000, Some(9000)), at(100, 3000, Some(7000)));
        assert_eq!((stands.wal_bytes_per_second, stands.retained_bytes_per_second), (1000, 1000));
        assert_eq!(stands.seconds_to_limit, Some(7));
        assert_eq!(Growth::cells(Some(&stands)), ["1000 B/s", "7s"]);
        let follows = growth(at(100, 3000, Some(9000)), at(4100, 1000, Some(7000)));
        assert_eq!((follows.wal_bytes_per_second, follows.retained_bytes_per_second), (1000, -1000));
        assert_eq!(follows.seconds_to_limit, None);
        assert_eq!(growth(at(1, 0, None), at(1, 10, None)).seconds_to_limit, None);
        assert!(Growth::between(&at(1, 0, None), &at(1, 10, None), Duration::ZERO).is_none());
    }

    #[test]
    fn a_slot_is_one_row() {
        assert_eq!(row(&state()), ["waljet", "shop", "PID 12", "0/1000", "4.0 KiB", "no limit", "reserved"]);
        let lost =
            SlotState { wal_status: Some("lost".into()), invalidation_reason: Some("wal_removed".into()), ..state() };
        assert_eq!(row(&lost)[6], "lost (wal_removed)");
    }

    #[test]
    fn what_would_be_lost_is_named_by_positions_and_bytes() {
        assert_eq!(range(&state(), None), "from 0/1000 to 0/1800 (2.0 KiB of WAL) and was not published");
        assert_eq!(range(&state(), Some(Lsn(0x1400))), "from 0/1000 to 0/1400 (1.0 KiB of WAL) and was not published");
    }
}
