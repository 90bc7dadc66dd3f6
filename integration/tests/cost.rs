//! What an event costs the relay: instructions and allocations, counted by valgrind.
//!
//! Counts hardly depend on what else the machine does, unlike seconds, so that they can be held to a limit. Each is the difference
//! between a run with many events and one with few: what start and end cost is not in it.
//!
//! `WALJET_COST_PROFILE=FILE` keeps what callgrind has found out about the first workload, for `callgrind_annotate FILE`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{commit_singly, newest};
use waljet_testbed::{Program, ProgramOptions, connect, wait_for};

/// How long a run may take: valgrind makes the relay some fifty times slower.
const LIMIT: Duration = Duration::from_secs(300);

/// Events of the short run, and how many more there are in the long one.
const FEW: u32 = 2_000;
const MORE: u32 = 20_000;

/// By how much a count may exceed the value recorded here. Other processors use other instructions to copy and to search.
const MARGIN: f64 = 1.2;

/// What an event of a workload costs at most.
struct Cost {
    what: &'static str,
    /// Events of a transaction.
    together: u32,
    instructions: f64,
    allocations: f64,
}

const COSTS: [Cost; 2] = [
    Cost { what: "1,000-row transactions", together: 1_000, instructions: 9_100.0, allocations: 2.6 },
    Cost { what: "single-row transactions", together: 1, instructions: 11_800.0, allocations: 2.6 },
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs valgrind"]
async fn an_event_costs_no_more_instructions_and_allocations_than_before() -> Result<()> {
    let mut over = Vec::new();
    for Cost { what, together, instructions, allocations } in COSTS {
        for (name, limit, tool) in
            [("instructions", instructions, "callgrind"), ("allocations", allocations, "memcheck")]
        {
            let each = least(tool, together, limit * MARGIN).await?;
            println!("{what}: {each:.1} {name} an event, expected {limit}");
            if each > limit * MARGIN {
                over.push(format!("{what}: {each:.1} {name} an event, expected {limit} and at most a fifth more"));
            }
        }
    }
    ensure!(over.is_empty(), "{}", over.join("\n"));
    Ok(())
}

/// Returns the cost of an event, from up to five tries: on a busy machine batches are smaller, and each batch has a fixed cost.
async fn least(tool: &str, together: u32, enough: f64) -> Result<f64> {
    let mut least = f64::INFINITY;
    for _ in 0..5 {
        let many = count(tool, FEW + MORE, together).await?;
        least = least.min((many - count(tool, FEW, together).await?) / f64::from(MORE));
        if least <= enough {
            break;
        }
    }
    Ok(least)
}

/// Counts what a relay needs for a backlog of this many events.
async fn count(tool: &str, events: u32, together: u32) -> Result<f64> {
    let rig = newest().await?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    if together == 1 {
        commit_singly(&client, events).await?;
    } else {
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                   SELECT 'order', n::text, 'paid', jsonb_build_object('filler', repeat('x', 200)) FROM generate_series(1, $1::int) n";
        for _ in 0..events / together {
            client.execute(sql, &[&i32::try_from(together)?]).await?;
        }
    }
    let mut options = rig.program_options(&["run"]);
    let relay = std::mem::replace(&mut options.program, PathBuf::from("valgrind"));
    let profile =
        std::env::var_os("WALJET_COST_PROFILE").filter(|_| tool == "callgrind" && events > FEW && together > 1);
    let mut out = OsString::from("--callgrind-out-file=");
    out.push(profile.unwrap_or_else(|| "/dev/null".into()));
    let mut args = vec![OsString::from(format!("--tool={tool}"))];
    args.push(if tool == "callgrind" { out } else { "--undef-value-errors=no".into() });
    args.push(relay.into());
    args.append(&mut options.args);
    let mut program = Program::start(ProgramOptions { args, ..options })?;
    let stored = wait_for("the backlog to be stored", LIMIT, async || {
        let stored = rig.stored().await?;
        ensure!(stored >= u64::from(events), "{stored} of {events} are");
        Ok::<_, anyhow::Error>(true)
    });
    stored.await.with_context(|| program.log())?;
    program.terminate(LIMIT)?;
    let log = program.log();
    counted(&log).with_context(|| format!("valgrind reported no count:\n{log}"))
}

/// Reads the count at the end of a log: `Collected : 123` or `total heap usage: 1,234 allocs`.
fn counted(log: &str) -> Option<f64> {
    let behind = |mark: &str| log.rsplit_once(mark).map(|(_, rest)| rest.trim_start());
    let number = behind("Collected :").or_else(|| behind("total heap usage:"))?.split_whitespace().next()?;
    number.replace(',', "").parse().ok()
}
