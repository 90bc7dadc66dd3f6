//! Names and labels of metrics: what a real relay reports, the page about it, the alerts and the dashboard have to agree.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{Families, LIMIT, add_scrape, all_metrics, family, label_names, newest};
use waljet_testbed::{connect, wait_for};

/// Labels that a scrape adds, or that only buckets have.
const ADDED: [&str; 4] = ["instance", "job", "le", "pod"];

/// Returns the path of a file of the repository.
pub(crate) fn tree(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn read(path: &str) -> Result<String> {
    std::fs::read_to_string(tree(path)).with_context(|| format!("read {path}"))
}

/// Returns what `docs/reference/metrics.md` says.
fn documented() -> Result<Families> {
    let page = read("docs/reference/metrics.md")?;
    let code = |cell: &str| cell.split('`').skip(1).step_by(2).map(str::to_owned).collect::<BTreeSet<_>>();
    let mut families = Families::new();
    for row in page.lines().filter(|line| line.starts_with("| `waljet_")) {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let [name, kind, labels, says, _] = cells[..] else { anyhow::bail!("expected five columns: {row}") };
        let kind = kind.split_once(", ").with_context(|| format!("a type and a unit: {row}"))?.0;
        ensure!(!says.is_empty(), "it says nothing: {row}");
        families.insert(name.trim_matches('`').to_owned(), (kind.to_owned(), code(labels)));
    }
    Ok(families)
}

/// Returns all expressions of the alerts and of the dashboard.
pub(crate) fn expressions() -> Result<Vec<String>> {
    let rules = read("deploy/prometheus/rules.yml")?;
    // An expression is on the line of its key, or indented below it.
    let mut found = Vec::new();
    for part in rules.split("\n        expr: ").skip(1) {
        let lines = part.lines().enumerate().take_while(|(at, line)| *at == 0 || line.starts_with("          "));
        let lines: Vec<&str> = lines.map(|(_, line)| line.trim()).filter(|line| *line != ">-").collect();
        found.push(lines.join(" "));
    }
    let alerts = found.len();
    let dashboard: Value = serde_json::from_str(&read("deploy/grafana/dashboard.json")?)?;
    let panels = dashboard["panels"].as_array().context("panels")?;
    let targets = panels.iter().flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    found.extend(targets.filter_map(|target| target["expr"].as_str()).map(str::to_owned));
    ensure!(alerts > 10 && found.len() > alerts + 10, "only {alerts} of {} expressions were found", found.len());
    Ok(found)
}

/// Returns the names in an expression that no relay reports and no rule records.
fn unknown(expression: &str, families: &Families) -> Vec<String> {
    let mut wrong = Vec::new();
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == ':';
    for (at, _) in expression.match_indices("waljet_") {
        let begins = expression[..at].rfind(|c| !is_name(c)).map_or(0, |before| before + 1);
        let ends = expression[at..].find(|c| !is_name(c)).map_or(expression.len(), |end| at + end);
        let name = &expression[begins..ends];
        // Rules are named level:metric:operation.
        let name = name.split(':').nth(1).unwrap_or(name);
        let made = ["waljet_settled_events"].contains(&name);
        match families.get(family(name)) {
            Some((_, labels)) => {
                let of = expression[ends..].strip_prefix('{').map(label_names).unwrap_or_default();
                let known = |label: &String| labels.contains(label) || ADDED.contains(&label.as_str());
                wrong.extend(of.into_iter().filter(|label| !known(label)).map(|label| format!("{name}{{{label}}}")));
            }
            None if !made => wrong.push(name.to_owned()),
            None => {}
        }
    }
    let all: BTreeSet<&str> =
        families.values().flat_map(|(_, labels)| labels).map(String::as_str).chain(ADDED).collect();
    for word in ["by", "without", "on", "group_left"] {
        for part in expression.split(&format!("{word} (")).skip(1) {
            let labels = part.split(')').next().unwrap_or_default().split(',').map(str::trim);
            wrong.extend(labels.filter(|label| !label.is_empty() && !all.contains(label)).map(str::to_owned));
        }
    }
    wrong
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_slot_reports_how_old_the_catalogue_grows() -> Result<()> {
    const TRANSACTIONS: f64 = 2000.0;
    let mut rig = newest().await?;
    rig.up().await?;
    rig.nats.stop().await?;
    let client = connect(&rig.postgres.url()).await?;
    let one = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('a', '1', 'e'); COMMIT;";
    client.batch_execute(&format!("DO $$ BEGIN FOR n IN 1..{TRANSACTIONS} LOOP {one} END LOOP; END $$")).await?;
    let age = async || -> Result<f64> {
        let page = rig.get("/metrics").await?.body;
        let line = page.lines().find_map(|line| line.strip_prefix("waljet_slot_catalog_age "));
        Ok(line.context("there is no age")?.parse()?)
    };
    wait_for("the age to grow", LIMIT, async || Ok::<_, anyhow::Error>(age().await? >= TRANSACTIONS)).await?;
    rig.nats.start_again().await?;
    let young = async || {
        // The slot follows what the server logs of itself, now and then.
        client.batch_execute("CHECKPOINT").await?;
        Ok::<_, anyhow::Error>(age().await? < TRANSACTIONS / 2.0)
    };
    wait_for("the age to go down", LIMIT, young).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_problem_that_an_idle_relay_does_not_notice_is_counted() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    // The first scrape starts the first check.
    connect(&rig.postgres.url()).await?.batch_execute("ALTER TABLE outbox RENAME payload TO body").await?;
    let series = "waljet_problems{part=\"outbox\",state=\"column missing\"} 1\n";
    wait_for(series, LIMIT, async || anyhow::Ok(rig.get("/metrics").await?.body.contains(series))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn page_alerts_and_dashboard_name_what_a_relay_reports() -> Result<()> {
    let mut families = all_metrics(newest().await?).await?;
    add_scrape(&mut families, &crate::consumer_crate::watched("billing").await?.get("/metrics").await?.body);
    add_scrape(&mut families, &crate::webhooks::with_problems("acme").await?.get("/metrics")?.body);
    add_scrape(&mut families, &crate::webhooks::metrics_with_a_hold().await?);
    add_scrape(&mut families, &crate::workers::metrics_without_workers().await?);
    add_scrape(&mut families, &crate::workers::metrics_with_problems().await?);
    let durable = crate::overview::with_durable_consumers(newest().await?).await?;
    add_scrape(&mut families, &durable.get("/metrics").await?.body);
    assert_eq!(families, documented()?, "docs/reference/metrics.md, on the right, says something else than the relay");
    let mut wrong = Vec::new();
    for expression in expressions()? {
        wrong.extend(unknown(&expression, &families).into_iter().map(|name| format!("{name} in {expression}")));
    }
    ensure!(wrong.is_empty(), "no relay tells:\n{}", wrong.join("\n"));
    Ok(())
}

#[test]
fn what_no_relay_reports_is_found() {
    let mut families = Families::new();
    add_scrape(&mut families, "# TYPE waljet_a gauge\nwaljet_a{x=\"1\"} 1\n# TYPE waljet_b_ack_seconds histogram\n");
    let unknown = |expression| unknown(expression, &families);
    let good = "max by (x) (waljet_a{x=~\"1\", job!=\"2\"}) / slot:waljet_a:max + waljet_b_ack_seconds_bucket";
    assert_eq!(unknown(good), [""; 0]);
    assert_eq!(unknown("waljet_c{x=\"1\"} + waljet_a_count"), ["waljet_c", "waljet_a_count"]);
    assert_eq!(unknown("sum by (y) (waljet_a{z=\"1\"}) + slot:waljet_d:max"), ["waljet_a{z}", "waljet_d", "y"]);
}
