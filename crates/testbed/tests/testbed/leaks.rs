//! Servers must end when the process that started them ends, however that happens.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{env, fs};

use waljet_testbed::{Nats, NatsOptions, Pair, Postgres, PostgresOptions, wait_for};

use crate::process::{is_alive, with_argument};

/// How long servers may take to end, on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Tells the test below, in a separate process, how to end.
const ENDING: &str = "WALJET_TESTBED_ENDING";

/// This is not a test of its own: the next tests run it in another process.
#[tokio::test]
#[allow(clippy::disallowed_methods, reason = "to end without closing anything is the point")]
async fn start_servers_and_end_abnormally() {
    let Ok(ending) = env::var(ENDING) else { return };
    let pair = Pair::newest().unwrap();
    let postgres = Postgres::start(PostgresOptions::new(&pair)).await.unwrap();
    let nats = Nats::start(NatsOptions::new(&pair)).await.unwrap();
    let (postmaster, server) = (postgres.pid().unwrap(), nats.pid().unwrap());
    let mut out = std::io::stdout();
    writeln!(out, "\nservers {postmaster} {server} {}", postgres.data_dir().display()).unwrap();
    out.flush().unwrap();
    match ending.as_str() {
        "return" => {}
        "panic" => panic!("as planned"),
        "exit" => std::process::exit(3),
        "abort" => std::process::abort(),
        "frozen" => {
            postgres.freeze().await.unwrap();
            nats.freeze().await.unwrap();
            std::process::abort();
        }
        // It will be killed.
        _ => tokio::time::sleep(WAIT_TIMEOUT).await,
    }
}

#[tokio::test]
#[ignore = "needs servers"]
async fn no_server_outlives_its_parent() {
    for ending in ["panic", "exit", "abort", "kill", "frozen"] {
        let mut child = Command::new(env::current_exe().unwrap())
            .args(["--exact", "leaks::start_servers_and_end_abnormally", "--nocapture"])
            .env(ENDING, ending)
            .env_remove("WALJET_KEEP")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let line = lines.find_map(|line| line.unwrap().strip_prefix("servers ").map(str::to_owned)).unwrap();
        let fields: Vec<&str> = line.split(' ').collect();
        let pids: [u32; 2] = [fields[0].parse().unwrap(), fields[1].parse().unwrap()];
        let data = PathBuf::from(fields[2]);
        if ending == "kill" {
            assert!(pids.iter().all(|pid| is_alive(*pid)), "the parent still waits");
            child.kill().unwrap();
        }
        child.wait().unwrap();
        let gone = async || !pids.iter().any(|pid| is_alive(*pid));
        wait_for(&format!("the servers to end after {ending}"), WAIT_TIMEOUT, gone).await.unwrap();
        let mark = data.to_string_lossy();
        let none_left = async || with_argument(&mark).is_empty();
        wait_for(&format!("all processes to end after {ending}"), WAIT_TIMEOUT, none_left).await.unwrap();
        // The next process that creates a folder removes this one.
        let swept = data.parent().unwrap();
        assert!(ending != "panic" || !swept.exists(), "a panic unwinds, so the folder is removed at once");
        let _ = fs::remove_dir_all(swept);
    }
}

#[test]
#[ignore = "needs servers"]
fn a_test_that_is_ended_because_it_hangs_prints_the_logs_of_its_servers() {
    let mut child = Command::new(env::current_exe().unwrap())
        .args(["--exact", "leaks::start_servers_and_end_abnormally", "--nocapture"])
        .envs([(ENDING, "hang"), ("NEXTEST", "1")])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("servers ")));
    Command::new("sh").args(["-c", &format!("kill {}", child.id())]).status().unwrap();
    let output = child.wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(printed.contains("starting PostgreSQL") && printed.contains("client connections"), "{printed}");
}

#[test]
#[ignore = "needs servers"]
fn a_test_that_returns_without_a_panic_leaves_the_logs_of_its_servers() {
    let saved = env::temp_dir().join(format!("waljet-saved-logs-{}", std::process::id()));
    Command::new(env::current_exe().unwrap())
        .args(["--exact", "leaks::start_servers_and_end_abnormally"])
        .envs([(ENDING, "return"), ("NEXTEST", "1")])
        .env("TEST_LOGS", &saved)
        .output()
        .unwrap();
    let files = fs::read_dir(saved.join("leaks.start_servers_and_end_abnormally")).unwrap();
    let logs: String = files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    fs::remove_dir_all(saved).unwrap();
    assert!(logs.contains("starting PostgreSQL") && logs.contains("client connections"), "{logs}");
}
