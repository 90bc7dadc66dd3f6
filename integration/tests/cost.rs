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
    Cost { what: "1,000-row transactions", together: 1_000, instructions: 10_100.0, allocations: 2.6 },
    Cost { what: "single-row transactions", together: 1, instructions: 12_100.0, allocations: 2.6 },
];

/// Returns the cost of an event, from up to five tries: on a busy machine batches are smaller, and each batch has a fixed cost.
async fn least(counter: Counter, together: u32, enough: f64) -> Result<f64> {
    let mut least = f64::INFINITY;
    for _ in 0..5 {
        let many = counter(&profile(FEW + MORE, together).await?);
        least = least.min((many - counter(&profile(FEW, together).await?)) / f64::from(MORE));
        if least <= enough {
            break;
        }
    }
    Ok(least)
}

/// Returns callgrind's profile of a relay with a backlog of this many events.
async fn profile(events: u32, together: u32) -> Result<String> {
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
    let kept = std::env::var_os("WALJET_COST_PROFILE").filter(|_| events > FEW && together > 1);
    let file = kept.map_or(Ok(options.dir.join("callgrind.out")), std::path::absolute)?;
    let mut out = OsString::from("--callgrind-out-file=");
    out.push(&file);
    let mut args = vec!["--tool=callgrind".into(), "--compress-strings=no".into(), out];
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
    std::fs::read_to_string(file).with_context(|| format!("valgrind wrote no profile:\n{}", program.log()))
}

/// Takes a count from a profile.
type Counter = fn(&str) -> f64;

fn instructions_in(profile: &str) -> f64 {
    profile.lines().find_map(|line| line.strip_prefix("summary: ")?.parse().ok()).unwrap_or(0.0)
}

/// Sums the calls of Rust's allocator. The count of memcheck would be 0: it knows only `malloc`.
fn allocations_in(profile: &str) -> f64 {
    let calls = profile.lines().zip(profile.lines().skip(1)).filter_map(|(callee, calls)| {
        callee.strip_prefix("cfn=").filter(|name| name.contains("__rust_alloc") || name.contains("__rust_realloc"))?;
        calls.strip_prefix("calls=")?.split(' ').next()?.parse::<f64>().ok()
    });
    calls.sum()
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs valgrind"]
    async fn an_event_costs_no_more_instructions_and_allocations_than_before() -> Result<()> {
        let mut over = Vec::new();
        for Cost { what, together, instructions, allocations } in COSTS {
            let counters: [(_, _, Counter); 2] =
                [("instructions", instructions, instructions_in), ("allocations", allocations, allocations_in)];
            for (name, limit, counter) in counters {
                let each = least(counter, together, limit * MARGIN).await?;
                ensure!(each > 0.0, "{what}: no {name} were counted; the program needs its symbols, and no LTO");
                println!("{what}: {each:.1} {name} an event, expected {limit}");
                if each > limit * MARGIN {
                    over.push(format!("{what}: {each:.1} {name} an event, expected {limit} and at most a fifth more"));
                }
            }
        }
        ensure!(over.is_empty(), "{}", over.join("\n"));
        Ok(())
    }
}
