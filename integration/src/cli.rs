//! Runs commands of the program, and reads the faults that they print.

use std::process::Output;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_testbed::{Rig, wait_for};

use crate::{LIMIT, sql_on};

/// The exit code and the output of a command.
pub struct CliOutput {
    /// The exit code.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// Runs a command of the program to its end.
pub async fn run_cli(rig: &Rig, args: &[&str]) -> Result<CliOutput> {
    run_cli_with(rig, &[], args).await
}

/// The same, with more environment variables.
pub async fn run_cli_with(rig: &Rig, env: &[(&str, &str)], args: &[&str]) -> Result<CliOutput> {
    let Output { status, stdout, stderr } = rig.waljet_with(env, args).await?;
    let code = status.code().context("it was killed")?;
    Ok(CliOutput { code, out: String::from_utf8(stdout)?, err: String::from_utf8(stderr)? })
}

/// One fault as a command printed it.
#[derive(Debug)]
pub struct PrintedFault {
    /// The line with the code.
    pub message: String,
    /// The causes, one after the other.
    pub causes: String,
    /// The hint.
    pub hint: String,
}

impl PrintedFault {
    /// Finds the fault with this code, and the causes and the hint below it.
    pub fn find(text: &str, code: &str) -> Result<Self> {
        let mut lines = text.lines().skip_while(|line| !line.ends_with(&format!("[{code}]")));
        let message = lines.next().with_context(|| format!("expected a fault of code {code}, found\n{text}"))?;
        let mut reported = Self { message: message.to_owned(), causes: String::new(), hint: String::new() };
        for line in lines.map(str::trim_start) {
            if let Some(cause) = line.strip_prefix("cause: ") {
                reported.causes.push_str(cause);
            } else if let Some(hint) = line.strip_prefix("hint: ") {
                reported.hint = hint.to_owned();
            } else {
                break;
            }
        }
        Ok(reported)
    }

    /// Asserts what the message holds: the object, what was expected and what was found.
    pub fn says(self, parts: &[&str]) -> Self {
        for part in parts {
            assert!(self.message.contains(part), "{part:?} is missing in the message of {self:?}");
        }
        self
    }

    /// Asserts what the hint holds.
    pub fn hints(self, parts: &[&str]) -> Self {
        for part in parts {
            assert!(self.hint.contains(part), "{part:?} is missing in the hint of {self:?}");
        }
        self
    }

    /// Returns the first statement of the hint.
    pub fn sql(&self) -> Result<&str> {
        let start = ["ALTER ", "CREATE ", "SELECT "].iter().filter_map(|verb| self.hint.find(verb)).min();
        let statement = start.and_then(|start| self.hint.get(start..)).and_then(|text| text.split(';').next());
        statement.with_context(|| format!("there is no statement in the hint of {self:?}"))
    }

    /// Does what the hint says.
    pub async fn fix(&self, rig: &Rig) -> Result<()> {
        let sql = self.sql()?;
        sql_on(rig, sql).await.with_context(|| format!("do what the hint says: {sql}"))
    }
}

/// Runs `check`, which must find a fault of this code and so end with 3.
pub async fn found(rig: &Rig, code: &str) -> Result<PrintedFault> {
    let printed = run_cli(rig, &["check"]).await?;
    ensure!(printed.code == 3, "check ended with {}:\n{}{}", printed.code, printed.out, printed.err);
    let reported = PrintedFault::find(&printed.out, code)?;
    assert!(reported.message.starts_with("FAULT"), "{reported:?}");
    Ok(reported)
}

/// Runs `check`, which must find no fault, and returns what it printed.
pub async fn good(rig: &Rig) -> Result<String> {
    let printed = run_cli(rig, &["check"]).await?;
    ensure!(printed.code == 0, "check ended with {}:\n{}{}", printed.code, printed.out, printed.err);
    Ok(printed.out)
}

/// Runs a command, which must end with this exit code and this fault.
pub async fn fails(rig: &Rig, args: &[&str], exit: i32, code: &str) -> Result<PrintedFault> {
    let printed = run_cli(rig, args).await?;
    ensure!(
        printed.code == exit,
        "{args:?} ended with {}, expected {exit}:\n{}{}",
        printed.code,
        printed.out,
        printed.err
    );
    let reported = PrintedFault::find(&printed.err, code)?;
    assert!(reported.message.starts_with("error: "), "{reported:?}");
    Ok(reported)
}

/// Starts the relay, which must end by itself with this exit code and this fault.
pub async fn run_ends(rig: &mut Rig, exit: i32, code: &str) -> Result<PrintedFault> {
    let before = rig.log().len();
    rig.start_relay()?;
    let status = rig.relay()?.wait(LIMIT)?;
    let log = rig.log().split_off(before);
    ensure!(status.code() == Some(exit), "run ended with {status}, expected {exit}:\n{log}");
    PrintedFault::find(&log, code)
}

/// Waits until the relay is not ready for a reason that holds `part`.
pub async fn not_ready(rig: &Rig, part: &str, limit: Duration) -> Result<String> {
    let what = format!("the relay to be not ready with {part}");
    let not_ready = wait_for(&what, limit, async || {
        let answer = rig.get("/readyz").await?;
        ensure!(answer.status == 503 && answer.body.contains(part), "{} {}", answer.status, answer.body);
        Ok::<_, anyhow::Error>(Some(answer.body))
    });
    not_ready.await.with_context(|| format!("its log:\n{}", rig.log()))
}

/// Runs `check`, which must give this warning with a hint that holds `hint`, whatever else it finds.
pub async fn found_warning(rig: &Rig, warning: &str, hint: &str) -> Result<()> {
    let remedy = remedy(rig, warning).await?;
    ensure!(remedy.contains(hint), "expected {hint:?} in {remedy:?}");
    Ok(())
}

/// Runs `check`, which must give this warning, and returns the hint.
pub async fn remedy(rig: &Rig, warning: &str) -> Result<String> {
    let out = run_cli(rig, &["check"]).await?.out;
    let mut lines = out.lines().skip_while(|line| !line.contains(warning));
    ensure!(lines.next().is_some(), "expected {warning:?} in\n{out}");
    let remedy = lines.next().and_then(|line| line.trim_start().strip_prefix("hint: "));
    remedy.map(str::to_owned).with_context(|| format!("{warning:?} has no remedy in\n{out}"))
}

/// Does all that a warning of `check` recommends, from the first statement on, and returns it.
pub async fn follow_hint(rig: &Rig, warning: &str) -> Result<String> {
    let remedy = remedy(rig, warning).await?;
    let starts = ["ALTER ", "BEGIN; ", "CREATE "].iter().filter_map(|verb| remedy.find(verb));
    let start = starts.min().with_context(|| format!("there is no statement in {remedy:?}"))?;
    let sql = remedy.split_at(start).1;
    sql_on(rig, sql).await.with_context(|| format!("do what is recommended: {sql}"))?;
    Ok(sql.to_owned())
}

/// Runs `waljet repair --yes`, which must leave nothing to do.
pub async fn repair(rig: &Rig, flags: &[&str]) -> Result<()> {
    let output = run_cli(rig, &[&["repair", "--yes"], flags].concat()).await?;
    ensure!(output.code == 0, "waljet repair ended with {}:\n{}{}", output.code, output.out, output.err);
    Ok(())
}
