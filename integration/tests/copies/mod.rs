//! Copies of a database: `waljet copy`, the page on staging, and what `waljet dev` refuses.

mod admission;
mod dev;
mod other_slot;
mod production;
mod refusals;
mod staging;

use std::process::Command;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, messages_in, until_true};
use waljet_testbed::{Pair, Rig, connect, wait_for};

/// Runs a client program of PostgreSQL, which must succeed.
fn client_program(name: &str, args: &[&str]) -> Result<()> {
    let output = Command::new(Pair::newest()?.postgres.join(name)).args(args).output().context(name.to_owned())?;
    ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Loads a dump of one rig's database into that of another rig.
fn dump(original: &Rig, copy: &Rig) -> Result<()> {
    let file = copy.config().with_file_name("production.dump").display().to_string();
    client_program("pg_dump", &["--format=custom", "--no-sync", "--file", &file, &original.postgres.url()])?;
    client_program("pg_restore", &["--dbname", &copy.postgres.url(), &file])
}

/// Replaces the files of a rig's server by a base backup of another one.
async fn base_backup(original: &Rig, copy: &Rig) -> Result<()> {
    copy.postgres.stop_immediate().await?;
    let (folder, from) = (copy.postgres.data_dir().display().to_string(), original.postgres.url());
    std::fs::remove_dir_all(&folder)?;
    client_program("pg_basebackup", &["--pgdata", &folder, "--dbname", &from, "--checkpoint=fast", "--no-sync"])?;
    let like_original = format!("--reference={}", original.postgres.data_dir().display());
    ensure!(Command::new("chown").args(["-R", &like_original, &folder]).status()?.success());
    copy.postgres.start_again().await
}

/// Stops a rig's server, and gives its files to that of another rig.
async fn stopped_files(original: &Rig, copy: &Rig) -> Result<()> {
    original.postgres.stop_fast().await?;
    copy.postgres.stop_immediate().await?;
    std::fs::remove_dir_all(copy.postgres.data_dir())?;
    let folders = [original, copy].map(|rig| rig.postgres.data_dir());
    ensure!(Command::new("cp").arg("-a").args(folders).status()?.success());
    copy.postgres.start_again().await
}

/// Commits an event of one aggregate, and returns its id. So an old event that came at all would come before it.
async fn publish(rig: &Rig, event_type: &str) -> Result<String> {
    let sql =
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', $1) RETURNING id::text";
    Ok(connect(&rig.postgres.url()).await?.query_one(sql, &[&event_type]).await?.try_get(0)?)
}

/// Returns whether a condition of SQL is true.
async fn holds(url: &str, condition: &str) -> Result<bool> {
    let found = connect(url).await?.query_opt(&format!("SELECT WHERE {condition}"), &[]).await;
    Ok(found.context(condition.to_owned())?.is_some())
}

async fn until(rig: &Rig, condition: &str) -> Result<()> {
    until_true(rig, condition).await.with_context(|| rig.log())
}

/// Waits until a stream of the rig's broker has an event, and returns the ids of all that it has then.
async fn ids_up_to(rig: &Rig, stream: &str, last: &str) -> Result<Vec<String>> {
    let read = async || {
        let id = |message: &async_nats::Message| Some(message.headers.as_ref()?.get("Nats-Msg-Id")?.to_string());
        let ids: Vec<String> = messages_in(rig, stream).await?.iter().filter_map(id).collect();
        anyhow::Ok(ids.iter().any(|id| id == last).then_some(ids))
    };
    wait_for(&format!("event {last} in stream {stream}"), LIMIT, read).await
}
