//! Limits on the requests to a target: those of its row, and those of the configuration above them.

use std::time::Duration;

use anyhow::Result;
use waljet_integration::{LIMIT, newest};
use waljet_testbed::{Program, Reply, wait_for};

use super::world::{NO_RETRY, OK, World};

/// Lets another target receive its events. They are committed later, so the deliverer has read all earlier ones by then.
async fn later_events_arrive(world: &World) -> Result<()> {
    world.commit("other", 1..=50, "1").await?;
    world.delivered("other", 50).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rate_of_a_row_holds_back_its_events_until_it_is_removed() -> Result<()> {
    let world = World::start(&[], &["slow", "other"]).await?;
    world.sql("UPDATE waljet.target SET rate = '1/h' WHERE name = 'slow'").await?;
    world.applied().await?;
    world.commit("slow", 1..=5, "n").await?;
    later_events_arrive(&world).await?;
    assert_eq!(world.accepted("slow"), [1]);
    world.update("rate = NULL").await?;
    assert_eq!(world.delivered("slow", 5).await?.len(), 5);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_cannot_exceed_the_rate_of_the_configuration() -> Result<()> {
    let mut world = World::start(&[("deliver.max_rate", "1/h")], &["unset", "greedy"]).await?;
    world.sql("UPDATE waljet.target SET rate = '1000/s' WHERE name = 'greedy'").await?;
    // The limit is for rows only.
    world.configure(&world.receiver.url("own"), "allow_http = true, allow_networks = ['127.0.0.0/8']").await?;
    for name in ["unset", "greedy", "own"] {
        world.commit(name, 1..=50, "1").await?;
    }
    world.delivered("own", 50).await?;
    assert_eq!([world.accepted("unset"), world.accepted("greedy")], [[1], [1]]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_row_cannot_exceed_the_concurrency_of_the_configuration() -> Result<()> {
    let mut rig = newest().await?;
    rig.set_raw("deliver.max_concurrency", "3")?;
    let world = World::on(rig, NO_RETRY, &["greedy", "other"]).await?;
    world.update("concurrency = 50").await?;
    // Each success allows one more request at once.
    world.commit("greedy", 1..=20, "n").await?;
    world.delivered("greedy", 20).await?;
    world.reply(|request| if request.path() == "greedy" { Reply::Never } else { OK });
    world.commit("greedy", 21..=60, "n").await?;
    wait_for("three open requests", LIMIT, async || world.requests("greedy").len() >= 23).await?;
    later_events_arrive(&world).await?;
    assert_eq!(world.requests("greedy").len(), 23);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_low_limit_of_open_files_makes_no_request_fail() -> Result<()> {
    let mut world = World::start(NO_RETRY, &[]).await?;
    world.stop()?;
    world.reply(|_| Reply::Late(Duration::from_millis(200)));
    let url = world.receiver.url("a");
    world
        .sql(&format!(
            "INSERT INTO waljet.target (all_tenants, name, url) SELECT true, n, '{url}' FROM generate_series(1, 200) n"
        ))
        .await?;
    world.commit("a", 1..=1, "n").await?;
    let mut options = world.rig.program_options(&["deliver"]);
    let program = std::mem::replace(&mut options.program, "sh".into());
    options.args.splice(..0, ["-c".into(), r#"ulimit -n 128 && exec "$0" "$@""#.into(), program.into()]);
    world.deliverer = Program::start(options)?;
    world.until("(SELECT sum(delivered + failed_attempts) >= 200 FROM waljet.target_status)").await?;
    assert_eq!(world.accepted("a").len(), 200);
    world.logs("the limit of open files allows fewer requests").await
}
