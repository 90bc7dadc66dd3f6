//! A value that looks like a mistake is refused if events would go missing, and otherwise gets one warning.

use std::future::poll_fn;

use anyhow::{Result, ensure};
use tokio::sync::mpsc;
use tokio_postgres::{AsyncMessage, NoTls};
use waljet_integration::{oldest, run_cli};

#[tokio::test(flavor = "multi_thread")]
async fn sql_refuses_or_warns_once_of_unusual_types_names_and_times() -> Result<()> {
    let rig = oldest().await?;
    let (client, mut connection) = tokio_postgres::connect(&rig.postgres.url(), NoTls).await?;
    let (sender, mut warnings) = mpsc::channel(16);
    let reader = tokio::spawn(async move {
        while let Some(Ok(AsyncMessage::Notice(notice))) = poll_fn(|context| connection.poll_message(context)).await {
            _ = sender.try_send(notice.message().to_owned());
        }
    });
    client.batch_execute("SET client_min_messages = warning").await?;
    client.batch_execute(&run_cli(&rig, &["schema"]).await?.out).await?;
    client.batch_execute("INSERT INTO waljet.target (name, url) VALUES ('a', 'http://127.0.0.1/')").await?;
    for (sql, expected) in [
        ("SELECT waljet.schedule_every('a.b', '2', '1 week', starts_at => '1970-01-05')", None),
        ("SELECT waljet.add_consumer(E'billing\\n', '{a.b}')", Some("another consumer")),
        ("SELECT waljet.add_consumer('mail', ARRAY['Shop.Paid, Shop'])", Some("several types")),
    ] {
        client.batch_execute(sql).await?;
        let warning = warnings.try_recv().unwrap_or_default();
        ensure!(expected.map_or(warning.is_empty(), |words| warning.contains(words)), "{sql}: {warning}");
        client.batch_execute(sql).await?;
        ensure!(warnings.is_empty(), "{sql} warns twice");
    }
    for (sql, expected) in [
        ("SELECT waljet.schedule('a.b', '1', '9999-12-31 23:59:59-05')", "not milliseconds"),
        ("SELECT waljet.schedule('a.b ', '1', now())", "ends with a space"),
        ("UPDATE waljet.target SET events = ARRAY['a.b, a.c']", "several types"),
        ("UPDATE waljet.target SET events = ARRAY['a.b', ' a.c']", "ends with a space"),
    ] {
        let refusal = format!("{:?}", client.batch_execute(sql).await);
        ensure!(refusal.contains(expected), "{sql}: {refusal}");
    }
    drop(client);
    Ok(reader.await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_configuration_may_name_tenants_but_no_types_that_look_like_lists() -> Result<()> {
    let mut rig = oldest().await?;
    rig.allow_webhooks()?;
    rig.set_raw("route.rules", "[{ tenant_id = '{6B29FC40}, {7C3A0D51}', drop = true }]")?;
    rig.up().await?;
    for value in ["{6B29FC40}", "{7C3A0D51}"] {
        ensure!(rig.log().matches(value).count() == 1, "{value}: {}", rig.log());
    }
    rig.set_raw("route.rules", "[{ tenant_id = '{a, b}', drop = true }]")?;
    ensure!(run_cli(&rig, &["config", "validate"]).await?.err.contains("another notation"));
    rig.set_raw("targets", "[{ name = 'a', url = 'http://127.0.0.1/', events = ['a.b, a.c'] }]")?;
    let validated = run_cli(&rig, &["config", "validate"]).await?;
    ensure!(validated.code != 0 && validated.err.contains("several types"), "{}", validated.err);
    Ok(())
}
