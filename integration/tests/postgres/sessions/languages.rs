//! Servers that write their messages in another language: the relay's behaviour does not depend on their text.
//!
//! `WALJET_LANGUAGES` is the folder with the programs of a PostgreSQL that has translations; the locale is made here, by `localedef`. These tests are
//! marked as ignored, so that without both they do not count as passed.

use std::env;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, commit_singly, fails, options, run_cli, run_ends, slot_free, stored};
use waljet_testbed::{Pair, Rig, SLOT, connect};

/// A folder of programs that find the locale, and the locale.
struct Translated(PathBuf);

impl Drop for Translated {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Translated {
    fn create(language: &str) -> Result<Self> {
        let bin = env::var("WALJET_LANGUAGES").context("WALJET_LANGUAGES is not set: see tools.sh")?;
        let folder = env::temp_dir().join(format!("waljet-{language}-{}", std::process::id()));
        fs::create_dir_all(&folder)?;
        // The server runs as another user where this is root.
        fs::set_permissions(&folder, Permissions::from_mode(0o755))?;
        let new = Self(folder);
        let locale = new.0.join(format!("{language}.UTF-8"));
        let made = Command::new("localedef").args(["-i", language, "-f", "UTF-8"]).arg(&locale).output();
        let made = made.context("run localedef")?;
        ensure!(locale.join("LC_MESSAGES").exists(), "{made:?}");
        symlink(Path::new(&bin).join("initdb"), new.0.join("initdb"))?;
        let postgres = new.0.join("postgres");
        let script = format!("#!/bin/sh\nunset LC_ALL\nLOCPATH={} exec {bin}/postgres \"$@\"\n", new.0.display());
        fs::write(&postgres, script)?;
        fs::set_permissions(&postgres, Permissions::from_mode(0o755))?;
        Ok(new)
    }

    async fn rig(&self, language: &str) -> Result<Rig> {
        let mut options = options(&Pair { postgres: self.0.clone(), ..Pair::oldest()? })?;
        options.postgres.settings.push(("lc_messages".to_owned(), format!("{language}.UTF-8")));
        Rig::start(options).await
    }
}

/// `word` is what the server says of something that does not exist.
async fn speaks(language: &str, word: &str) -> Result<()> {
    let translated = Translated::create(language)?;
    let mut rig = translated.rig(language).await?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    let refused = client.batch_execute("SELECT * FROM nowhere").await.err().context("an error")?;
    let message = refused.as_db_error().context("an error of the server")?.message();
    ensure!(message.contains(word), "expected {word:?} in {message:?}: the server does not speak {language}");

    // Roles, databases, options.
    client.batch_execute("CREATE ROLE plain LOGIN; CREATE ROLE relay LOGIN REPLICATION").await?;
    let (url, port) = (rig.postgres.url(), rig.postgres.port());
    for (role, database, code) in [
        ("plain", "postgres", "postgres-privilege"),
        ("nobody", "postgres", "postgres-authentication"),
        ("postgres", "nowhere", "postgres-database-missing"),
        ("postgres", "postgres?options=-c%20nothing%3D1", "postgres-options"),
    ] {
        rig.set("postgres.url", &format!("postgres://{role}@127.0.0.1:{port}/{database}"))?;
        fails(&rig, &["slot", "create"], 1, code).await.with_context(|| format!("{role} {database} in {language}"))?;
    }
    rig.set("postgres.url", &url)?;

    // A dropped publication is not reported as a lost slot.
    rig.start_relay()?;
    rig.ready().await?;
    commit_singly(&client, 3).await?;
    stored(&rig, 3).await?;
    rig.relay()?.terminate(LIMIT)?;
    client.batch_execute("DROP PUBLICATION waljet").await?;
    commit_singly(&client, 2).await?;
    rig.init().await?;
    run_ends(&mut rig, 4, "publication-missing").await?;
    let there = client.query_one("SELECT count(*) FROM pg_replication_slots WHERE slot_name = $1", &[&SLOT]).await?;
    ensure!(there.get::<_, i64>(0) == 1, "the slot was dropped");
    rig.start_relay_with(&["run", "--catch-up"])?;
    commit_singly(&client, 1).await?;
    stored(&rig, 6).await.with_context(|| rig.log())?;

    // A dropped slot is reported as missing.
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    ensure!(run_cli(&rig, &["slot", "drop", "--yes"]).await?.code == 0, "the slot cannot be dropped");
    run_ends(&mut rig, 4, "slot-missing").await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    commit_singly(&client, 1).await?;
    stored(&rig, 7).await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a PostgreSQL with translations, and localedef"]
async fn a_server_that_speaks_german_is_understood() -> Result<()> {
    speaks("de_DE", "existiert nicht").await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a PostgreSQL with translations, and localedef"]
    async fn a_server_that_speaks_russian_is_understood() -> Result<()> {
        speaks("ru_RU", "не существует").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a PostgreSQL with translations, and localedef"]
    async fn a_server_that_speaks_japanese_is_understood() -> Result<()> {
        speaks("ja_JP", "存在しません").await
    }
}
