//! What the commands say about an installation, and whether they agree.

use std::fmt;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use waljet_integration::{CliOutput, LIMIT, run_cli, wal_end};
use waljet_testbed::{connect, wait_for};

use super::site::Site;

/// The exit code and the JSON report of `waljet repair`.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) code: i32,
    json: Value,
}

impl Report {
    async fn of(site: &Site, flags: &[&str]) -> Result<Self> {
        let CliOutput { code, out, err } = run_cli(&site.rig, &[&["repair", "--json"], flags].concat()).await?;
        let json = serde_json::from_str(&out).with_context(|| format!("repair {flags:?} ended with {code}: {err}"))?;
        Ok(Self { code, json })
    }

    pub(super) async fn of_dry_run(site: &Site) -> Result<Self> {
        let plan = Self::of(site, &[]).await?;
        ensure!((plan.code == 4) == plan.has_steps(), "the exit code does not fit the plan: {plan}");
        Ok(plan)
    }

    /// Runs the repair with the decisions that its dry run asks for. Without them, it must not succeed.
    pub(super) async fn of_repair(site: &Site, plan: &Self) -> Result<Self> {
        let decisions = plan.each("found", "needs");
        if !decisions.is_empty() {
            let undecided = Self::of(site, &["--yes"]).await?;
            ensure!(undecided.code == 4, "the repair has not waited for {decisions:?}: {undecided}");
        }
        Self::of(site, &[&["--yes"], &decisions[..]].concat()).await
    }

    /// Returns whether the plan leaves the lost events to a replay, since the stream also removes consumed ones.
    pub(super) fn asks_for_replay(&self) -> bool {
        self.json["losses"].to_string().contains("cannot tell lost events from consumed events")
    }

    /// Follows such a plan: the repair has to stop before the replay, and continues once the gap is accepted. Returns
    /// whether the replay was complete.
    pub(super) async fn replay_and_accept(&self, site: &Site) -> Result<bool> {
        let stopped = Self::of(site, &["--yes"]).await?;
        ensure!(stopped.code == 4, "the repair has not waited for the replay: {stopped}");
        let losses = self.json["losses"].to_string();
        let printed = &losses[losses.find("replay --from-lsn").context("the plan names no replay")?..];
        let printed = printed.split_once(" --yes").context("the replay is only a dry run")?.0;
        let replay = run_cli(&site.rig, &Vec::from_iter(printed.split(' ').chain(["--yes"]))).await?;
        // The result is incomplete if rows were deleted.
        ensure!([0, 3].contains(&replay.code), "{}{}", replay.out, replay.err);
        let accepted = Self::of(site, &["--yes", "--accept-gap"]).await?;
        ensure!(accepted.code == 0, "{accepted}");
        Ok(replay.code == 0)
    }

    /// Returns a member of each element of a list, without repeats.
    fn each(&self, list: &str, member: &str) -> Vec<&str> {
        let elements = self.json[list].as_array().into_iter().flatten();
        let mut values: Vec<&str> = elements.filter_map(|element| element[member].as_str()).collect();
        values.sort_unstable();
        values.dedup();
        values
    }

    pub(super) fn has_steps(&self) -> bool {
        !self.each("steps", "kind").is_empty()
    }

    pub(super) fn needs(&self, flag: &str) -> bool {
        self.each("found", "needs").contains(&flag)
    }

    /// Checks that a repair has run the steps of its dry run, and no others, with the losses that it announced.
    pub(super) fn check_follows(&self, plan: &Self) -> Result<()> {
        let are_done = self.json["steps"].as_array().into_iter().flatten().all(|step| step["done"] == true);
        let is_same = self.each("steps", "what") == plan.each("steps", "what")
            && self.json["loses_events"] == plan.json["loses_events"];
        ensure!(are_done && is_same && [0, 3].contains(&self.code), "planned: {plan}\ndone: {self}");
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "exit code {}, {:#}", self.code, self.json)
    }
}

/// What `check`, `status` and the dry run say while no relay is running.
struct Answers {
    check: CliOutput,
    status: CliOutput,
    plan: Report,
}

impl Answers {
    async fn ask(site: &Site) -> Result<Self> {
        let (check, status) = (run_cli(&site.rig, &["check"]).await?, run_cli(&site.rig, &["status"]).await?);
        Ok(Self { check, status, plan: Report::of_dry_run(site).await? })
    }

    /// Returns whether all three fail, and name one of these faults.
    fn name(&self, codes: &[&str]) -> bool {
        let names_it = |output: &CliOutput| {
            codes.iter().any(|code| [&output.out, &output.err].iter().any(|text| text.contains(&format!("[{code}]"))))
        };
        let is_found = self.plan.each("found", "code").iter().any(|code| codes.contains(code));
        self.check.code == 3 && names_it(&self.check) && self.status.code == 4 && names_it(&self.status) && is_found
    }
}

impl fmt::Display for Answers {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (command, CliOutput { code, out, err }) in [("check", &self.check), ("status", &self.status)] {
            writeln!(formatter, "{command}, exit code {code}:\n{out}{err}")?;
        }
        write!(formatter, "the dry run, {}", self.plan)
    }
}

/// Compares the answers of the commands with what a relay then does. Returns whether the relay continues by itself, and
/// the plan for what is left to repair after it has tried.
pub(super) async fn verdict(site: &mut Site) -> Result<(bool, Report)> {
    let before = Answers::ask(site).await?;
    let stopped_at = run(site).await.with_context(|| before.to_string())?;
    site.stop_relay().await?;
    let Some(code) = stopped_at else {
        // No relay was publishing, so `status` reports a problem in any case.
        ensure!(before.check.code == 0 && before.status.code != 0, "the relay has continued, but:\n{before}");
        return Ok((true, Report::of_dry_run(site).await?));
    };
    let after = Answers::ask(site).await?;
    ensure!(before.name(&[&code]), "the relay has stopped at {code}, but:\n{before}");
    let [planned, left] = [&before, &after].map(|answers| answers.plan.each("steps", "what"));
    ensure!(planned == left, "before a start: {}\nafter it: {}", before.plan, after.plan);
    ensure!(after.name(&[&code, "gap-pending"]), "the relay has stopped at {code}, and then:\n{after}");
    Ok((false, after.plan))
}

/// Starts a relay, and returns the code of the fault at which it stops, or `None` once it has published everything.
async fn run(site: &mut Site) -> Result<Option<String>> {
    let (end, client) = (wal_end(&site.rig).await?, connect(&site.rig.postgres.url()).await?);
    let is_published = format!(
        "SELECT FROM pg_replication_slots, waljet.checkpoint
         WHERE active AND confirmed_flush_lsn >= '{end}' AND confirmed_lsn >= '{end}' AND gap IS NULL"
    );
    let earlier_log = site.rig.log().len();
    site.rig.start_relay()?;
    wait_for("the relay to publish or to stop", LIMIT, async || {
        if site.rig.relay()?.ended()?.is_some() {
            let log = site.rig.log().split_off(earlier_log);
            // Later errors say why the relay has not closed that gap by itself.
            let error = log.lines().find(|line| line.starts_with("error: ")).context("no error was printed")?;
            let code = error.rsplit_once('[').map(|(_, code)| code.trim_end_matches(']').to_owned());
            return Ok(Some(code));
        }
        let readiness = site.rig.get("/readyz").await?;
        // The relay waits for a stream that is missing, since somebody may be about to create it.
        if readiness.body.contains("[stream-missing]") {
            return Ok(Some(Some("stream-missing".to_owned())));
        }
        if readiness.status != 200 || client.query(&is_published, &[]).await?.is_empty() {
            bail!("{}", readiness.body);
        }
        Ok(Some(None))
    })
    .await
}
