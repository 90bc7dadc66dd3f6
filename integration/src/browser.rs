//! A real browser for the status page: a headless Chromium, controlled with the DevTools protocol.
//!
//! It uses two pipes (`--remote-debugging-pipe`) with JSON messages that each end with a zero byte. So it needs no port and no driver, and
//! it exits when the test closes the pipes.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use waljet_testbed::{Program, ProgramOptions};

/// How long an answer may take. Starting takes 20 s on a slow machine.
const LIMIT: Duration = Duration::from_secs(90);

/// The program names of Chromium.
const NAMES: [&str; 5] =
    ["chromium", "chromium-browser", "google-chrome", "google-chrome-stable", "chrome-headless-shell"];

/// No window, no first-run dialogue, and no connections except those of the page.
const FLAGS: [&str; 12] = [
    "--headless",
    // Even without a window, Chromium would render a new tab and the popups of its address bar, each in a process.
    "--no-startup-window",
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,PreloadTopChromeWebUI,SpareRendererForSitePerProcess",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--disable-breakpad",
    "--disable-dev-shm-usage",
    "--remote-debugging-pipe",
];

/// A browser with one page. Dropping it ends it.
#[derive(Debug)]
pub struct Browser {
    program: Program,
    asks: File,
    tells: mpsc::Receiver<Value>,
    page: Option<String>,
    asked: u64,
    complaints: VecDeque<String>,
}

impl Browser {
    /// Starts a browser that keeps its files in `folder`.
    pub async fn start(folder: &Path) -> Result<Self> {
        let chromium = find().context("no browser: install chromium, or set WALJET_CHROMIUM")?;
        let folder = folder.join("browser");
        std::fs::create_dir_all(&folder)?;
        let pipes = ["asks", "tells"].map(|name| folder.join(name));
        let made = std::process::Command::new("mkfifo").args(&pipes).status().context("run mkfifo")?;
        ensure!(made.success(), "mkfifo failed");
        // The shell becomes the browser, with the pipes as the files 3 and 4.
        let mut args = vec!["-c".into(), "exec \"$0\" \"$@\" 3<asks 4>tells".into(), chromium.clone().into_os_string()];
        args.extend(FLAGS.map(Into::into));
        args.push(format!("--user-data-dir={}", folder.join("profile").display()).into());
        // Chromium's sandbox does not work for root. The owner of the new folder shows whether we are root.
        if std::fs::metadata(&folder)?.uid() == 0 {
            args.push("--no-sandbox".into());
        }
        let log = folder.join("log");
        let env =
            ["HOME", "XDG_CONFIG_HOME", "XDG_CACHE_HOME", "TMPDIR"].map(|name| (name.into(), folder.clone().into()));
        let options = ProgramOptions { program: "/bin/sh".into(), args, env: env.into(), dir: folder, log };
        let program = Program::start(options)?;
        let [asks, tells] = pipes;
        // Opening a pipe blocks until its other end is opened.
        let asks = tokio::task::spawn_blocking(move || File::options().write(true).open(asks)).await??;
        let tells = tokio::task::spawn_blocking(move || File::open(tells)).await??;
        let (sender, receiver) = mpsc::channel(4096);
        std::thread::spawn(move || {
            for message in BufReader::new(tells).split(0).map_while(Result::ok) {
                let Ok(message) = serde_json::from_slice(&message) else { return };
                if sender.blocking_send(message).is_err() {
                    return;
                }
            }
        });
        let mut browser = Self { program, asks, tells: receiver, page: None, asked: 0, complaints: VecDeque::new() };
        let opened = browser.open_page().await;
        opened.with_context(|| format!("{} does not work here: {}", chromium.display(), browser.program.log()))?;
        Ok(browser)
    }

    async fn open_page(&mut self) -> Result<()> {
        let target = self.call("Target.createTarget", json!({ "url": "about:blank" })).await?;
        let attach = json!({ "targetId": target["targetId"], "flatten": true });
        let session = self.call("Target.attachToTarget", attach).await?;
        self.page = session["sessionId"].as_str().map(str::to_owned);
        for domain in ["Page", "Runtime", "Log"] {
            self.call(&format!("{domain}.enable"), json!({})).await?;
        }
        Ok(())
    }

    /// Calls a method of the DevTools protocol and returns its result.
    pub async fn call(&mut self, method: &str, params: Value) -> Result<Value> {
        self.asked += 1;
        let mut message = json!({ "id": self.asked, "method": method, "params": params });
        if let Some(page) = &self.page {
            message["sessionId"] = json!(page);
        }
        let asked = self.asks.write_all(format!("{message}\0").as_bytes());
        asked.with_context(|| format!("ask the browser for {method}"))?;
        loop {
            let reply = tokio::time::timeout(LIMIT, self.tells.recv()).await;
            let reply = reply.with_context(|| format!("no answer to {method}"))?;
            let mut reply = reply.with_context(|| format!("the browser ended at {method}"))?;
            if reply["id"] == self.asked {
                ensure!(reply["error"].is_null(), "{method}: {}", reply["error"]);
                return Ok(reply["result"].take());
            }
            self.complaints.extend(complaint(&reply));
        }
    }

    /// Opens an address. The page's scripts may not have run yet when this returns.
    pub async fn open(&mut self, url: &str) -> Result<()> {
        let opened = self.call("Page.navigate", json!({ "url": url })).await?;
        ensure!(opened["errorText"].is_null(), "open {url}: {}", opened["errorText"]);
        Ok(())
    }

    /// Runs JavaScript in the page and returns its value, once that is there.
    pub async fn run(&mut self, script: &str) -> Result<Value> {
        let params = json!({ "expression": script, "awaitPromise": true, "returnByValue": true, "userGesture": true });
        let mut result = self.call("Runtime.evaluate", params).await?;
        if !result["exceptionDetails"].is_null() {
            bail!("{script} threw {}", result["exceptionDetails"]["exception"]["description"]);
        }
        Ok(result["result"]["value"].take())
    }

    /// Returns what the browser complained about since the last call: errors and warnings of scripts, files that are missing, and what the
    /// page's policy forbids.
    pub async fn complaints(&mut self) -> Result<Vec<String>> {
        // Messages arrive in order, so all earlier ones have arrived with this answer.
        self.run("0").await?;
        Ok(self.complaints.drain(..).collect())
    }
}

/// Returns what a message complains about.
fn complaint(message: &Value) -> Option<String> {
    let params = &message["params"];
    match message["method"].as_str()? {
        "Runtime.exceptionThrown" => Some(params["exceptionDetails"].to_string()),
        "Runtime.consoleAPICalled" if ["error", "warning"].contains(&params["type"].as_str()?) => {
            Some(params["args"].to_string())
        }
        "Log.entryAdded" if ["error", "warning"].contains(&params["entry"]["level"].as_str()?) => {
            Some(params["entry"].to_string())
        }
        _ => None,
    }
}

/// Finds a browser that prints its version. Some programs with these names only explain how to install one.
fn find() -> Option<PathBuf> {
    let given = std::env::var_os("WALJET_CHROMIUM").map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let named = std::env::split_paths(&path).flat_map(|folder| NAMES.map(|name| folder.join(name)));
    let runs = |program: &PathBuf| {
        let version = std::process::Command::new(program).arg("--version").output();
        version.is_ok_and(|version| version.status.success())
    };
    given.into_iter().chain(named.filter(|program| program.is_file())).find(runs)
}
