//! No log and no endpoint shows the values of rows, and secret files are read as they were saved.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, edit_stream, insert, newest, not_ready, rig, run_cli_with, sql_on};
use waljet_testbed::Rig;

/// Values that subjects are made of here.
const ROW: [&str; 2] = ["jane-doe-4711", "tok-99887766"];

async fn commit(rig: &Rig) -> Result<()> {
    let [id, header] = ROW;
    let sql = format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
         VALUES ('order', '{id}', 'changed', '{{\"version\": 1}}', '{{\"who\": \"{header}\"}}')"
    );
    sql_on(rig, &sql).await
}

async fn shows_nothing(rig: &Rig) -> Result<()> {
    let mut printed = rig.log();
    for path in ["/readyz", "/status", "/metrics"] {
        printed.push_str(&rig.get(path).await?.body);
    }
    for value in ROW {
        ensure!(!printed.contains(value), "{value} is shown in\n{printed}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn values_that_subjects_are_made_of_are_shown_by_no_fault() -> Result<()> {
    let users = |permissions: &str| {
        format!(
            "authorization {{ users: [{{ user: tests, password: tests }}
                {{ user: relay, password: relay, permissions: {{ publish: {permissions} }} }}] }}\nno_auth_user: tests"
        )
    };
    let mut rig = rig(|options| options.nats.extra = users("\">\"")).await?;
    rig.set("route.subject", "outbox.{aggregate_type}.{aggregate_id}.{header.who}")?;
    rig.set("publisher.ack_timeout", "500ms")?;
    rig.init().await?;
    rig.set("nats.user", "relay")?;
    rig.set("nats.password", "relay")?;
    rig.start_relay()?;
    rig.ready().await?;

    rig.nats.freeze().await?;
    commit(&rig).await?;
    let reason = not_ready(&rig, "no acknowledgement within", LIMIT).await?;
    ensure!(reason.contains("publish event \"") && reason.contains("to \"outbox.>\""), "{reason}");
    shows_nothing(&rig).await?;
    rig.nats.thaw().await?;
    rig.settle(LIMIT).await?;

    edit_stream(&rig.nats.url(), |config| config.subjects = vec!["elsewhere.>".into()]).await?;
    commit(&rig).await?;
    not_ready(&rig, "[stream-subjects]", LIMIT).await?;
    shows_nothing(&rig).await?;
    edit_stream(&rig.nats.url(), |config| config.subjects = vec!["outbox.>".into()]).await?;
    rig.settle(LIMIT).await?;

    rig.nats.reload(&users("{ deny: \"outbox.>\" }")).await?;
    commit(&rig).await?;
    not_ready(&rig, "[nats-permission]", LIMIT).await?;
    shows_nothing(&rig).await?;
    rig.nats.reload(&users("\">\"")).await?;
    rig.settle(LIMIT).await?;
    shows_nothing(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_dead_letters_the_remedy_names_no_command_for_them() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("dead_letter.order", "halt")?;
    rig.set("shutdown.drain_timeout", "100ms")?;
    rig.up().await?;
    let reserved = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
                    VALUES ('order', '1', 'changed', '{\"version\": 1}', '{\"Nats-Rollup\": \"all\"}')";
    sql_on(&rig, reserved).await?;
    let reason = not_ready(&rig, "[header-reserved]", LIMIT).await?;
    ensure!(reason.contains("dead_letter.order = \"park\"") && !reason.contains("waljet dead-letters"), "{reason}");
    // The message is still useful.
    rig.relay()?.terminate(Duration::from_secs(30))?;
    rig.set("dead_letter.order", "park")?;
    rig.start_relay()?;
    insert(&rig, 2..=2).await?;
    rig.ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mark_before_a_url_in_a_file_is_no_part_of_it() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    let file = rig.config().with_file_name("url");
    std::fs::write(&file, format!("\u{feff}{}\r\n", rig.postgres.url()))?;
    std::fs::set_permissions(&file, Permissions::from_mode(0o600))?;
    let env = [("WALJET_POSTGRES__URL_FILE", file.to_str().unwrap_or_default())];
    let printed = run_cli_with(&rig, &env, &["check"]).await?;
    ensure!(printed.code == 0, "{}{}", printed.out, printed.err);
    Ok(())
}
