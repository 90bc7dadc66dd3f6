//! promtool tests the alerts, and a Prometheus that reads a relay evaluates them and the dashboard.
//!
//! `WALJET_PROMETHEUS` is the folder with both programs. These tests are marked as ignored, so that without it they do not count as passed.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, newest};
use waljet_testbed::{PortLease, Program, ProgramOptions, http_get, wait_for};

use crate::metrics::{expressions, tree};

/// Returns the folder with promtool and prometheus.
fn programs() -> Result<PathBuf> {
    std::env::var_os("WALJET_PROMETHEUS")
        .map(PathBuf::from)
        .context("WALJET_PROMETHEUS is not set: see ./tools.sh --pairs")
}

/// Runs promtool, which must find nothing.
fn promtool(folder: &Path, args: &[&str], input: &str) -> Result<()> {
    let mut command = Command::new(folder.join("promtool"));
    command.args(args).current_dir(tree("deploy/prometheus"));
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    child.stdin.take().context("its input")?.write_all(input.as_bytes())?;
    let output = child.wait_with_output()?;
    let printed = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "promtool {args:?}:\n{printed}");
    Ok(())
}

#[test]
#[ignore = "needs promtool"]
fn alerts_fire_when_they_should() -> Result<()> {
    let folder = programs()?;
    promtool(&folder, &["check", "rules", "rules.yml"], "")?;
    promtool(&folder, &["test", "rules", "rules_test.yml", "recorded_test.yml"], "")
}

/// Encodes a text as a part of a URL.
fn encoded(text: &str) -> String {
    let one =
        |byte: u8| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    text.bytes().map(one).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs prometheus"]
async fn a_prometheus_that_scrapes_a_relay_can_evaluate_alerts_and_dashboard() -> Result<()> {
    let folder = programs()?;
    let mut rig = newest().await?;
    rig.up().await?;
    promtool(&folder, &["check", "metrics"], &rig.get("/metrics").await?.body)?;
    let port = PortLease::take()?;
    let dir = rig.config().parent().context("its folder")?.to_owned();
    let config = format!(
        "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: [{:?}]\n\
         scrape_configs: [{{ job_name: waljet, static_configs: [{{ targets: [\"127.0.0.1:{}\"] }}] }}]\n",
        tree("deploy/prometheus/rules.yml").canonicalize()?,
        rig.admin_port()
    );
    std::fs::write(dir.join("prometheus.yml"), config)?;
    let listen = format!("--web.listen-address=127.0.0.1:{}", port.port());
    let _server = Program::start(ProgramOptions {
        program: folder.join("prometheus"),
        args: vec!["--config.file=prometheus.yml".into(), "--storage.tsdb.path=prometheus".into(), listen.into()],
        env: Vec::new(),
        log: dir.join("prometheus.log"),
        dir,
    })?;
    let (ask, port) =
        (|port, path: &str| -> Result<Value> { Ok(serde_json::from_str(&http_get(port, path)?.body)?) }, port.port());
    // Rates need at least two scrapes. The rules can be evaluated twice before the second one has ended.
    let evaluations = encoded("count_over_time(slot:waljet_ready:max[1m]) and on () rate(waljet_events_total[1m])");
    wait_for("Prometheus to have made all of its rules", LIMIT, async || {
        let answer = ask(port, &format!("/api/v1/query?query={evaluations}"))?;
        let rules = ask(port, "/api/v1/rules")?.to_string();
        ensure!(!rules.contains("\"health\":\"err\"") && !rules.contains("\"health\":\"unknown\""), "{rules}");
        Ok::<_, anyhow::Error>(answer["data"]["result"][0]["value"][1].as_str().is_some_and(|count| count != "1"))
    })
    .await?;
    for expression in expressions()? {
        let expression = expression.replace("$instance", ".*").replace("$__rate_interval", "1m");
        let answer = ask(port, &format!("/api/v1/query?query={}", encoded(&expression)))?;
        ensure!(answer["status"] == "success", "{expression}: {answer}");
        // What a healthy relay always has must be there; the rest is only there when something is wrong.
        let always =
            ["waljet_lag_seconds", "waljet_slot_retained", "waljet_events_total", "waljet_in_flight", "waljet_ready"];
        let compares = expression.contains(['<', '>']) || expression.contains("==") || expression.contains("unless");
        if !compares && always.iter().any(|name| expression.contains(name)) {
            ensure!(answer["data"]["result"][0].is_object(), "{expression} gives nothing: {answer}");
        }
    }
    let alerts = ask(port, "/api/v1/alerts")?;
    ensure!(alerts["data"]["alerts"].as_array().is_some_and(Vec::is_empty), "a healthy relay alarms people: {alerts}");
    Ok(())
}
