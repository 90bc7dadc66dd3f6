//! What a reader types into: a shell that finds the program, and a session of SQL.

use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use tokio_postgres::SimpleQueryMessage;
use waljet_integration::LIMIT;
use waljet_testbed::{Program, ProgramOptions, Rig, connect, wait_for};

/// A shell in the folder of a rig, where the program finds `waljet.toml`.
#[derive(Clone)]
pub(crate) struct Terminal {
    folder: PathBuf,
    /// The `export` commands so far. Each command has a shell of its own, which repeats them.
    exports: String,
}

impl Terminal {
    /// Opens one. Only the port of the admin endpoint is set, because tests run at the same time.
    pub(crate) fn open(rig: &Rig) -> Result<Self> {
        let ProgramOptions { program, dir: folder, .. } = rig.program_options(&[]);
        if !folder.join("waljet").exists() {
            std::os::unix::fs::symlink(program.canonicalize()?, folder.join("waljet"))?;
        }
        let exports = format!("export PATH=\"$PWD:$PATH\" WALJET_ADMIN__LISTEN=127.0.0.1:{}\n", rig.admin_port());
        Ok(Self { folder, exports })
    }

    /// Takes a command that changes the shell itself.
    pub(super) fn keep(&mut self, command: &str) {
        self.exports.push_str(&format!("{command}\n"));
    }

    /// Starts a command.
    pub(crate) fn start(&self, command: &str) -> Result<Program> {
        // With exec, a signal reaches the program itself.
        let script = format!("{}exec env {command}", self.exports);
        only_test_servers(&script)?;
        Program::start(ProgramOptions {
            program: "sh".into(),
            args: vec!["-ec".into(), script.into()],
            env: Vec::new(),
            dir: self.folder.clone(),
            log: self.folder.join(format!("{}.log", fastrand::u64(..))),
        })
    }

    /// Runs a command to its end, and returns its exit code and its output.
    pub(crate) fn try_run(&self, command: &str) -> Result<(Option<i32>, String)> {
        let mut program = self.start(command)?;
        Ok((program.wait(LIMIT)?.code(), program.log()))
    }

    /// Runs a command that must succeed, and returns its output.
    pub(crate) fn run(&mut self, command: &str) -> Result<String> {
        if command.starts_with("export ") {
            self.keep(command);
            return Ok(String::new());
        }
        let (code, output) = self.try_run(command)?;
        ensure!(code == Some(0), "{command} ended with {code:?}:\n{output}");
        Ok(output)
    }

    /// Starts a relay, and waits until it is ready.
    pub(super) async fn start_relay(&self, rig: &Rig, command: &str) -> Result<Program> {
        let relay = self.start(command)?;
        rig.ready().await.with_context(|| format!("{command}:\n{}", relay.log()))?;
        Ok(relay)
    }
}

/// Refuses a URL whose host the test has not replaced.
pub(super) fn only_test_servers(text: &str) -> Result<()> {
    // The tutorial installs a library from the clone, which is a folder and no server.
    let text = text.replace("git+file://$CLONE", "");
    for url in text.split("://").skip(1).filter_map(|rest| rest.split_whitespace().next()) {
        let port = url.rsplit('@').next().and_then(|host| host.strip_prefix("127.0.0.1:"));
        let port = port.and_then(|rest| rest.split(|c: char| !c.is_ascii_digit()).next());
        ensure!(port.is_some_and(|port| !["5432", "4222", "9464"].contains(&port)), "{url} is no server of this test");
    }
    Ok(())
}

/// Waits until a command has printed a text.
pub(crate) async fn prints(program: &Program, text: &str) -> Result<()> {
    wait_for(text, LIMIT, async || program.log().contains(text)).await.with_context(|| program.log())
}

/// Ends a command as Ctrl-C does. It must succeed.
pub(super) fn interrupt(program: &mut Program) -> Result<()> {
    program.signal(libc::SIGINT)?;
    let status = program.wait(LIMIT)?;
    ensure!(status.success(), "it ended with {status}:\n{}", program.log());
    Ok(())
}

/// Runs statements one by one, with `\gset`, as psql does. Not every build of PostgreSQL includes psql.
pub(crate) async fn run_sql(url: &str, sql: &str) -> Result<()> {
    let client = connect(url).await?;
    let (mut statement, mut variables) = (String::new(), Vec::<(String, String)>::new());
    for line in sql.lines().filter(|line| !line.trim_start().starts_with("--")) {
        let line = variables.iter().fold(line.to_owned(), |line, (name, value)| line.replace(name, value));
        let query = line.strip_suffix("\\gset");
        statement.push_str(&format!("{}\n", query.unwrap_or(&line)));
        let is_in_quotes =
            ["$$", "$_$", "$__$", "$timers$"].iter().any(|quote| statement.matches(quote).count() % 2 == 1);
        if query.is_none() && (!line.ends_with(';') || is_in_quotes) {
            continue;
        }
        for message in client.simple_query(&statement).await.with_context(|| statement.clone())? {
            if let (SimpleQueryMessage::Row(row), Some(_)) = (message, query) {
                variables
                    .push((format!(":'{}'", row.columns()[0].name()), format!("'{}'", row.get(0).context("NULL")?)));
            }
        }
        statement.clear();
    }
    client.batch_execute(&statement).await.context(statement)
}
