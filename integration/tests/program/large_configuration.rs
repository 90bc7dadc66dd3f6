//! Generated configurations: thousands of tables, and more than the limit. No server runs.

use std::fmt::Write as _;
use std::process::{Output, Stdio};

use anyhow::{Context, Result, ensure};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use waljet_integration::LIMIT;

/// Validates this many tables of an array, in which `#` stands for the number. Returns the exit code and the errors.
async fn validate(table: &str, count: usize, env: &[(&str, &str)]) -> Result<(Option<i32>, String)> {
    let mut text = "postgres.url = 'postgres://a@127.0.0.1:1/a'\n".to_owned();
    for number in 0..count {
        writeln!(text, "{}", table.replace('#', &number.to_string()))?;
    }
    let mut command = Command::new(waljet_integration::program()?);
    command.args(["config", "validate", "--config", "/dev/stdin"]).env_clear().envs(env.iter().copied());
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?;
    child.stdin.take().context("open its input")?.write_all(text.as_bytes()).await?;
    let Output { status, stderr, .. } = tokio::time::timeout(LIMIT, child.wait_with_output()).await??;
    Ok((status.code(), String::from_utf8(stderr)?))
}

const TARGET: &str = "[[targets]]\nname = 't#'\nurl = 'https://a.example/#'";

/// With quadratic work, each of these takes several times as long as the test waits.
#[tokio::test]
async fn targets_and_rules_may_have_10_000_entries() -> Result<()> {
    let rule = "[[route.rules]]\nevent_type = ['e#']\nsubject = 'outbox.e#'";
    for table in [TARGET, rule] {
        let (code, errors) = validate(table, 10_000, &[]).await?;
        ensure!(code == Some(0), "{table}: {errors:.500}");
    }
    Ok(())
}

#[tokio::test]
async fn at_most_1_000_outbox_tables_may_be_added() -> Result<()> {
    let table = "[[outbox.tables]]\ntable = 'public.t#'";
    assert_eq!(validate(table, 1_000, &[]).await?.0, Some(0));
    let (code, errors) = validate(table, 1_001, &[]).await?;
    ensure!(code == Some(2) && errors.contains("at most 1000 of [[outbox.tables]]"), "{errors:.500}");
    Ok(())
}

#[tokio::test]
async fn more_tables_are_refused_with_one_message() -> Result<()> {
    for (count, env) in [(10_001, &[][..]), (1, &[("WALJET_TARGETS__18446744073709551615__NAME", "a")])] {
        let (code, errors) = validate(TARGET, count, env).await?;
        ensure!(code == Some(2) && errors.matches("error:").count() == 1, "{errors:.500}");
        ensure!(errors.contains("at most 10000 of [[targets]]"), "{errors}");
    }
    Ok(())
}

#[tokio::test]
async fn only_the_first_100_unknown_keys_are_named() -> Result<()> {
    let (code, errors) = validate(&format!("{TARGET}\nevnts = ['a']"), 150, &[]).await?;
    ensure!(code == Some(2) && errors.matches("did you mean").count() == 100, "{errors:.500}");
    ensure!(errors.contains("50 more keys do not exist"), "{errors}");
    Ok(())
}
