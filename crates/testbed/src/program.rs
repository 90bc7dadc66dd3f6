//! Any other program that a test or the demo starts, kills and starts again.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};

use crate::evidence::note_log;
use crate::log::{log_tail, read_log};
use crate::process::send;
use crate::spawn::{die_with_parent, on_spawner};
use crate::wait::pause_after;

/// How long a killed program may take to end.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);

/// The options of a program.
#[derive(Debug, Clone)]
pub struct ProgramOptions {
    /// The executable.
    pub program: PathBuf,
    /// The command-line arguments.
    pub args: Vec<OsString>,
    /// Environment variables in addition to those of this process.
    pub env: Vec<(OsString, OsString)>,
    /// The folder to run in.
    pub dir: PathBuf,
    /// The file to which standard output and error are appended.
    pub log: PathBuf,
}

/// A running program with our own user. Dropping it kills it; it is also killed when this process ends.
#[derive(Debug)]
pub struct Program {
    options: ProgramOptions,
    child: Child,
}

impl Program {
    /// Starts the program.
    pub fn start(options: ProgramOptions) -> Result<Program> {
        let child = spawn(options.clone())?;
        Ok(Program { options, child })
    }

    /// Kills the program if it is still running, and starts it with the same arguments and the same log.
    pub fn start_again(&mut self) -> Result<()> {
        self.kill()?;
        self.child = spawn(self.options.clone())?;
        Ok(())
    }

    /// Returns the process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends SIGKILL, and waits until the program has ended.
    pub fn kill(&mut self) -> Result<()> {
        if self.ended()?.is_none() {
            self.signal(libc::SIGKILL)?;
            self.wait(KILL_TIMEOUT)?;
        }
        Ok(())
    }

    /// Sends SIGTERM, and waits. Returns how the program ended, and how long that took.
    pub fn terminate(&mut self, limit: Duration) -> Result<(ExitStatus, Duration)> {
        let start = Instant::now();
        self.signal(libc::SIGTERM)?;
        let status = self.wait(limit)?;
        Ok((status, start.elapsed()))
    }

    /// Sends a signal, such as `libc::SIGSTOP`.
    pub fn signal(&self, signal: i32) -> Result<()> {
        send(self.pid(), signal).with_context(|| format!("send signal {signal} to {}", self.name()))
    }

    /// Returns how the program ended, if it has.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().with_context(|| format!("read the state of {}", self.name()))
    }

    /// Waits until the program ends.
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        let start = Instant::now();
        loop {
            if let Some(status) = self.ended()? {
                return Ok(status);
            }
            if start.elapsed() >= limit {
                bail!(
                    "{} did not end within {limit:?}; its log ends with:\n{}",
                    self.name(),
                    log_tail(&self.options.log)
                );
            }
            std::thread::sleep(pause_after(start.elapsed()));
        }
    }

    /// Returns the output of all its starts.
    pub fn log(&self) -> String {
        read_log(&self.options.log)
    }

    fn name(&self) -> String {
        self.options.program.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // An error cannot be reported here; the kernel ends the program together with this process at the latest.
        let _ = self.kill();
    }
}

fn spawn(options: ProgramOptions) -> Result<Child> {
    let shown = options.program.display().to_string();
    on_spawner(move || spawn_here(&options))?.map_err(|error| anyhow!(error)).with_context(|| format!("run {shown}"))
}

fn spawn_here(options: &ProgramOptions) -> io::Result<Child> {
    let log = open_log(&options.log)?;
    note_log(&options.log)?;
    let mut command = Command::new(&options.program);
    command.args(&options.args).current_dir(&options.dir).stdin(Stdio::null());
    command.stdout(log.try_clone()?).stderr(log);
    without_ours(&mut command);
    command.envs(options.env.iter().map(|(name, value)| (name, value)));
    // Ctrl-C in a terminal must reach only this process.
    command.process_group(0);
    die_with_parent(&mut command, libc::SIGKILL);
    command.spawn()
}

/// Removes variables that are meant for the tests, or that would change the configuration that the tests write.
pub(crate) fn without_ours(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if ["WALJET_", "OTEL_", "PG"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
}

fn open_log(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}
