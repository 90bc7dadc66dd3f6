//! Scripts and dashboards that read what waljet answers keep working: commands, exit codes, JSON, error codes, metrics.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::formats::{Format, answers, has_all, lacking, published, shop_answers};
use waljet_integration::{all_metrics, newest, program};

/// Reads a file of the recorded interface.
fn recorded(name: &str) -> Result<String> {
    // The recorded installations have dead letters, for which `status` fails now. The changelog lists this break.
    Ok(Format::INTERFACE.recorded(name)?.replace("waljet status --json: exit 0", "waljet status --json: exit 3"))
}

/// Fails with the lines that have no match.
fn complete(lines: &[&str]) -> Result<()> {
    ensure!(lines.is_empty(), "these are gone, or changed:\n{}", lines.join("\n"));
    Ok(())
}

#[test]
fn every_command_line_is_accepted() -> Result<()> {
    let program = program()?;
    for line in recorded("commands.txt")?.lines() {
        // The arguments before `--help` are parsed, and nothing is done.
        let output = Command::new(&program).args(line.split(' ').skip(1)).arg("--help").output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

#[test]
fn every_error_code_has_its_section() -> Result<()> {
    let output = Command::new(program()?).args(["docs", "errors"]).output()?;
    let page = String::from_utf8(output.stdout)?;
    let has = |code: &&str| page.lines().any(|line| line.strip_prefix("### ") == Some(code));
    let codes = recorded("codes.txt")?;
    complete(&codes.lines().filter(|code| !has(code)).collect::<Vec<_>>())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_answer_has_its_members_and_every_command_its_exit_code() -> Result<()> {
    let found = answers(newest().await?).await?;
    complete(&lacking(&recorded("answers.txt")?, &found))
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_timers_webhooks_and_sql_keep_their_interface() -> Result<()> {
    let found = Box::pin(shop_answers(newest().await?)).await?;
    complete(&lacking(&recorded("shop/answers.txt")?, &found))
}

#[tokio::test(flavor = "multi_thread")]
async fn every_metric_has_its_type_and_its_labels() -> Result<()> {
    let families = all_metrics(newest().await?).await?;
    for line in recorded("metrics.txt")?.lines() {
        let mut words = line.split(' ');
        let (name, kind) = words.next().zip(words.next()).context("a name and a type")?;
        let (now, labels) = families.get(name).with_context(|| format!("{name} is gone"))?;
        ensure!(now == kind && words.all(|label| labels.contains(label)), "{line} is now {now} {labels:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_message_has_its_subject_its_headers_and_its_payload() -> Result<()> {
    let now = published(newest().await?).await?;
    for line in recorded("messages.jsonl")?.lines() {
        let before: Value = serde_json::from_str(line)?;
        ensure!(now.iter().any(|now| has_all(now, &before)), "there is no message like {before} in\n{now:#?}");
    }
    Ok(())
}
