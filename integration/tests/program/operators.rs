//! Configuration as people type it, signals that others send, and what the relay shows of rows and secrets.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, PrintedFault, insert, newest, program, slot_free, sql_on, status};
use waljet_testbed::{Program, Rig, connect, http_get, wait_for};

use crate::postgres::start_another;

/// An empty folder that is removed on drop.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Result<Self> {
        let path = std::env::temp_dir().join(format!("waljet-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&path)?;
        Ok(Self(path.canonicalize()?))
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Runs a command in a folder, with nothing in the environment but what is given.
fn typed(folder: &Path, env: &[(&str, &str)], args: &[&str]) -> Result<Output> {
    let mut command = Command::new(program()?);
    Ok(command.args(args).current_dir(folder).env_clear().envs(env.iter().copied()).output()?)
}

/// Returns the faults of the configuration in `folder`, whole.
fn faults(folder: &Path, env: &[(&str, &str)]) -> Result<String> {
    let output = typed(folder, env, &["config", "validate"])?;
    let printed = String::from_utf8(output.stderr)?;
    ensure!((output.status.code() == Some(2)) == printed.contains("error: "), "{}: {printed}", output.status);
    Ok(printed)
}

#[test]
fn config_show_prints_toml_for_any_text() -> Result<()> {
    let folder = Folder::new("show")?;
    for text in ["ที่นี่", "e\u{301}\u{200d}\u{1f600}", "a\"b\\c'", "a\u{1b}\u{7f}\u{85}\u{202e}b"] {
        let variables = [
            ("DATABASE_URL", "postgres://relay@db.example/shop"),
            ("WALJET_POSTGRES__PASSWORD", "hunter2"),
            ("WALJET_OUTBOX__COLUMNS__ID", text),
        ];
        let shown = String::from_utf8(typed(&folder.0, &variables, &["config", "show"])?.stdout)?;
        let read: toml::Table = shown.parse().with_context(|| format!("read what is shown for {text:?}"))?;
        assert_eq!(read["outbox"]["columns"]["id"].as_str(), Some(text));
    }
    Ok(())
}

#[test]
fn each_mistake_in_a_configuration_file_is_reported_once_with_what_fixes_it() -> Result<()> {
    let folder = Folder::new("mistakes")?;
    let url = "url = \"postgres://relay@db.example/shop\"\n";
    for (file, code, hint) in [
        (format!("[postgres]\n{url}slot = shop_relay\n").into_bytes(), "config-syntax", ""),
        (format!("[postgres]\n{url}[postgres]\nslot = \"a\"\n").into_bytes(), "config-syntax", ""),
        (format!("[Postgres]\n{url}").into_bytes(), "config-unknown-key", "did you mean postgres?"),
        (format!("[postgres]\n{}", url.replace("url", "URL")).into_bytes(), "config-unknown-key", "postgres.url?"),
        (format!("[postgres]\n{}", url.replace("= ", "=\u{a0}")).into_bytes(), "config-syntax", "blank"),
        (format!("[postgres]\n{url}[nats.tls]\nfirst = \"true\"\n").into_bytes(), "config-value", "without quotes"),
        (format!("[postgres]\n{url}password = \"\"\n").into_bytes(), "config-value", "remove the key"),
        ([b"# \xe4\n[postgres]\n", url.as_bytes()].concat(), "config-file", "UTF-8"),
    ] {
        std::fs::write(folder.0.join("waljet.toml"), &file)?;
        let printed = faults(&folder.0, &[])?;
        let shown = String::from_utf8_lossy(&file);
        ensure!(printed.matches("error: ").count() == 1, "{shown}\n{printed}");
        let reported = PrintedFault::find(&printed, code)?;
        ensure!(reported.hint.contains(hint), "{shown}\n{reported:?}");
    }
    let of_windows = format!("\u{feff}[postgres]\r\n{}", url.replace('\n', "\r\n"));
    let utf16 = of_windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for good in [of_windows.into_bytes(), utf16, format!("[postgres]\n\t{url}").into_bytes()] {
        std::fs::write(folder.0.join("waljet.toml"), &good)?;
        let printed = faults(&folder.0, &[])?;
        ensure!(!printed.contains("error: "), "{good:?}\n{printed}");
    }
    Ok(())
}

#[test]
fn a_folder_without_a_configuration_is_named_and_variables_may_have_quotes_and_line_breaks() -> Result<()> {
    let folder = Folder::new("variables")?;
    let printed = faults(&folder.0, &[])?;
    let place = folder.0.join("waljet.toml").display().to_string();
    PrintedFault::find(&printed, "config-missing")?.says(&["postgres.url is not set"]).hints(&[&place, "--config"]);
    let url = ("WALJET_POSTGRES__URL", "\"postgres://relay@db.example/shop\"\r");
    ensure!(!faults(&folder.0, &[url, ("WALJET_POSTGRES__PASSWORD", "pw\n")])?.contains("error: "));
    let printed = faults(&folder.0, &[url, ("WALJET_POSTGRES__PASSWORD", "")])?;
    ensure!(
        printed.matches("error: ").count() == 1 && printed.contains("WALJET_POSTGRES__PASSWORD) is empty"),
        "{printed}"
    );
    Ok(())
}

#[test]
fn a_password_that_was_not_encoded_is_shown_by_no_command() -> Result<()> {
    let folder = Folder::new("secrets")?;
    for secret in ["XYZ?XYZ", "XYZ/XYZ", "XYZ@XYZ", "XYZ@XYZ?XYZ=XYZ", "XYZ,XYZ", "XYZ #XYZ", "XYZ%XYZ", "XYZ&XYZ='XYZ"]
    {
        let postgres = [
            format!("postgres://relay:{secret}@127.0.0.1:1/shop"),
            format!("postgres://127.0.0.1:1/shop?user=relay&password={secret}"),
            format!("host=127.0.0.1 port=1 user=relay dbname=shop password={secret}"),
        ];
        let nats =
            [format!("nats://relay:{secret}@127.0.0.1:1"), format!("nats://{secret}@127.0.0.1:1,nats://127.0.0.1:2")];
        for (url, nats) in postgres.iter().zip(nats.iter().cycle()) {
            let env = [
                ("WALJET_POSTGRES__URL", url.as_str()),
                ("WALJET_NATS__URL", nats),
                ("WALJET_ADMIN__LISTEN", "127.0.0.1:1"),
                ("RUST_LOG", "trace"),
            ];
            for args in [
                &["config", "show"][..],
                &["config", "show", "--json"],
                &["config", "validate"],
                &["check"],
                &["status"],
            ] {
                let Output { stdout, stderr, .. } = typed(&folder.0, &env, args)?;
                let printed = [stdout, stderr].concat();
                let printed = String::from_utf8_lossy(&printed);
                ensure!(!printed.contains("XYZ"), "{args:?} with {url} and {nats}:\n{printed}");
            }
        }
    }
    Ok(())
}

/// Commits events and waits until they are stored.
async fn works(rig: &Rig) -> Result<()> {
    let before = rig.stored().await?;
    insert(rig, 1..=3).await?;
    let stored = async || Ok::<_, anyhow::Error>(rig.stored().await? == before + 3);
    wait_for("events to be stored", LIMIT, stored).await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn signals_that_rotate_logs_end_nothing_and_sigquit_drains() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    for (signal, name) in
        [(libc::SIGHUP, "SIGHUP"), (libc::SIGUSR1, "SIGUSR1"), (libc::SIGUSR2, "SIGUSR2"), (libc::SIGPIPE, "")]
    {
        rig.relay()?.signal(signal)?;
        let taken = async || Ok::<_, anyhow::Error>(rig.log().contains(&format!("\"signal\":\"{name}\"")));
        if !name.is_empty() {
            wait_for("the signal to be taken", LIMIT, taken).await.with_context(|| rig.log())?;
        }
        works(&rig).await?;
        ensure!(rig.relay()?.ended()?.is_none(), "{name} ended the relay: {}", rig.log());
    }
    rig.relay()?.signal(libc::SIGQUIT)?;
    let exit = rig.relay()?.wait(LIMIT)?;
    ensure!(exit.code() == Some(0) && rig.log().contains("draining"), "{exit}: {}", rig.log());
    Ok(())
}

/// Whoever reads the log may end before the relay does.
#[tokio::test(flavor = "multi_thread")]
async fn a_relay_whose_log_nobody_reads_any_more_continues() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    let mut options = rig.program_options(&["run"]);
    // A pipe whose reader is closed once the program has it.
    let script = "mkfifo log.pipe && exec 3<>log.pipe && exec \"$0\" \"$@\" >log.pipe 2>&1 3>&-";
    options.args.splice(..0, ["-c".into(), script.into(), options.program.clone().into()]);
    options.program = "/bin/sh".into();
    let mut relay = Program::start(options)?;
    rig.ready().await?;
    relay.signal(libc::SIGHUP)?;
    works(&rig).await?;
    ensure!(relay.terminate(LIMIT)?.0.code() == Some(0));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_that_leaves_events_unconfirmed_says_so_and_the_next_start_brings_them() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("shutdown.drain_timeout", "200ms")?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    // The broker stores an event before it acknowledges it. If it froze in between, these would be pending, too.
    rig.settle(LIMIT).await?;
    rig.nats.freeze().await?;
    insert(&rig, 4..=10).await?;
    let pending = async || Ok::<_, anyhow::Error>(status(&rig).await?["window"]["events"] == 7);
    wait_for("events to be pending", LIMIT, pending).await?;
    let confirmed =
        status(&rig).await?["source"]["confirmed_lsn"].as_str().context("nothing was confirmed")?.to_owned();
    let exit = rig.relay()?.terminate(LIMIT)?.0;
    let log = rig.log();
    ensure!(exit.code() == Some(1), "{exit}: {log}");
    let reported = PrintedFault::find(&log, "not-drained")?;
    reported.says(&["7 events unconfirmed", &confirmed]).hints(&["nothing is lost", "nats.stream"]);

    rig.nats.thaw().await?;
    slot_free(&rig).await?;
    rig.relay()?.start_again()?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()?;
    ensure!(rig.relay()?.terminate(LIMIT)?.0.code() == Some(0), "{}", rig.log());
    Ok(())
}

/// Exit code 0 would mean that everything was confirmed, which is not known here.
#[tokio::test(flavor = "multi_thread")]
async fn a_stop_before_the_database_was_reached_is_not_called_clean() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    works(&rig).await?;
    rig.relay()?.kill()?;
    rig.postgres.stop_fast().await?;
    rig.start_relay()?;
    rig.not_ready(LIMIT).await?;
    // The checks of the start are over, and it tries to connect.
    let tries = async || Ok::<_, anyhow::Error>(!status(&rig).await?["source"]["fault"].is_null());
    wait_for("the relay to miss the database", LIMIT, tries).await?;
    let exit = rig.relay()?.terminate(LIMIT)?.0;
    ensure!(exit.code() == Some(1), "{exit}: {}", rig.log());
    PrintedFault::find(&rig.log(), "not-drained")?
        .says(&["before the database was reached"])
        .hints(&["nothing is lost"]);

    // A standby relay has nothing to confirm.
    rig.postgres.start_again().await?;
    rig.start_relay()?;
    rig.ready().await?;
    let (mut second, admin) = start_another(&rig, &[])?;
    let port = admin.port();
    wait_for("the second relay to stand by", LIMIT, async || {
        let answer = tokio::task::spawn_blocking(move || http_get(port, "/readyz?standby=ok")).await??;
        Ok::<_, anyhow::Error>(answer.status == 200)
    })
    .await?;
    let exit = second.terminate(LIMIT)?.0;
    ensure!(exit.code() == Some(0), "{exit}: {}", second.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_in_the_middle_of_a_catch_up_is_not_called_clean() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.up().await?;
    works(&rig).await?;
    rig.relay()?.kill()?;
    slot_free(&rig).await?;
    sql_on(&rig, "SELECT pg_drop_replication_slot('waljet')").await?;
    insert(&rig, 4..=6).await?;
    // A catch-up waits for older transactions.
    let older = connect(&rig.postgres.url()).await?;
    older.batch_execute("BEGIN; CREATE TABLE elsewhere ()").await?;
    rig.relay()?.start_again()?;
    let begun = async || Ok::<_, anyhow::Error>(rig.log().contains("publishing the missing events from the table"));
    wait_for("the catch-up to begin", LIMIT, begun).await?;
    let exit = rig.relay()?.terminate(LIMIT)?.0;
    ensure!(exit.code() == Some(1), "{exit}: {}", rig.log());
    PrintedFault::find(&rig.log(), "not-drained")?.says(&["in the middle of a catch-up"]).hints(&["nothing is lost"]);

    older.batch_execute("ROLLBACK").await?;
    rig.relay()?.start_again()?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}
