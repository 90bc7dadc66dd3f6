//! One process of the relay, and whatever it has said that routine work must not cause.

use std::collections::HashSet;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::{Result, ensure};
use serde_json::Value;
use tokio::task::{JoinSet, spawn_blocking};
use waljet_testbed::{PortLease, Program, ProgramOptions, Rig, http_get, wait_for};

use crate::{LIMIT, nap};

/// The message with which the main loop begins.
const STARTING: &str = "starting";

/// The message about a check at the start.
const CHECK_WARNS: &str = "check warns";
/// Repeats a warning of the checks about the partitioned table, at its first row.
const MOVES_ARE_UNKNOWN: &str = "a row that an UPDATE moves to another partition is published again";

pub(super) struct Relay {
    pub(super) process: Program,
    admin: PortLease,
    /// How many lines of the log have been inspected.
    inspected: usize,
    starts: usize,
    /// The first failed readiness probe since the last inspection.
    not_ready: Arc<OnceLock<String>>,
    probing: JoinSet<()>,
}

async fn probe(port: u16, path: &'static str) -> Result<()> {
    let answer = spawn_blocking(move || http_get(port, path)).await??;
    ensure!(answer.status == 200, "{}", answer.body.trim());
    Ok(())
}

impl Relay {
    /// Starts a relay with an admin endpoint and a log of its own, so that it can run beside another one.
    pub(super) fn start(rig: &mut Rig, program: &Path, number: usize) -> Result<Self> {
        let admin = PortLease::take()?;
        // Commands ask the relay at this address, too.
        rig.set("admin.listen", &format!("127.0.0.1:{}", admin.port()))?;
        let process = Program::start(ProgramOptions {
            program: program.to_owned(),
            log: rig.log_path().with_file_name(format!("relay-{number}.log")),
            ..rig.program_options(&["run"])
        })?;
        Ok(Self { process, admin, inspected: 0, starts: 0, not_ready: Arc::default(), probing: JoinSet::new() })
    }

    pub(super) async fn until_standing_by(&self) -> Result<()> {
        self.until_passed("/readyz?standby=ok").await
    }

    /// Waits until the relay is ready. From then on, it has to stay so.
    pub(super) async fn until_ready(&mut self) -> Result<()> {
        self.until_passed("/readyz").await?;
        self.keep_probing();
        Ok(())
    }

    async fn until_passed(&self, path: &'static str) -> Result<()> {
        wait_for(path, LIMIT, async || probe(self.admin.port(), path).await.map(|()| true)).await
    }

    fn keep_probing(&mut self) {
        (self.not_ready, self.probing) = Default::default();
        let (port, not_ready) = (self.admin.port(), Arc::clone(&self.not_ready));
        self.probing.spawn(async move {
            loop {
                if let Err(reason) = probe(port, "/readyz").await {
                    not_ready.get_or_init(|| format!("{reason:#}"));
                }
                nap(100).await;
            }
        });
    }

    /// Sends SIGTERM, and waits for the exit.
    pub(super) async fn stop(&mut self, must_succeed: bool) -> Result<()> {
        self.probing.shutdown().await;
        self.process.signal(libc::SIGTERM)?;
        let exit = wait_for("the relay to end", LIMIT, async || self.process.ended()).await?;
        ensure!(exit.success() || !must_succeed, "the relay has ended with {exit}");
        Ok(())
    }

    /// Returns the checks that have warned at the start.
    pub(super) fn warning_checks(&self) -> HashSet<String> {
        let log = self.process.log();
        let entries = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        entries.filter(|entry| entry["message"] == CHECK_WARNS).map(|entry| entry["check"].to_string()).collect()
    }

    /// Returns the signs of an incident since the last call. The `known` checks warn about the test's servers.
    pub(super) fn inspect(&mut self, known: &HashSet<String>) -> Vec<String> {
        let mut signs = Vec::new();
        if let Some(reason) = self.not_ready.get() {
            signs.push(format!("the relay was not ready: {reason}"));
            if !self.probing.is_empty() {
                self.keep_probing();
            }
        }
        let log = self.process.log();
        for line in log.split_inclusive('\n').skip(self.inspected).take_while(|line| line.ends_with('\n')) {
            self.inspected += 1;
            let entry: Value = serde_json::from_str(line).unwrap_or_default();
            let is_known = entry["message"] == CHECK_WARNS && known.contains(&entry["check"].to_string());
            if entry["level"] != "INFO" && !is_known && entry["message"] != MOVES_ARE_UNKNOWN {
                signs.push(format!("the relay has logged {}", line.trim_end()));
            }
            if entry["message"] == STARTING {
                self.starts += 1;
                signs.extend((self.starts > 1).then(|| "the main loop has restarted".to_owned()));
            }
        }
        if self.starts == 0 {
            signs.push(format!("the log lacks {STARTING:?}, so it would not show a restart"));
        }
        signs
    }
}
