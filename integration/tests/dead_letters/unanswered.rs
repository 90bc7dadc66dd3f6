//! Dead letters in JetStream, and writes to their bucket that get no answer, or arrive after later ones.

use anyhow::{Context, Result, ensure};
use futures_util::{FutureExt, StreamExt};
use waljet_integration::{LIMIT, insert, newest, oldest, sql_on};
use waljet_testbed::{Pair, Rig, wait_for};

use super::{REFUSED, does, list, stored, wait_for_dead_letters};

async fn states(rig: &Rig) -> Result<Vec<String>> {
    Ok(list(rig, &[]).await?.iter().filter_map(|letter| letter["state"].as_str().map(str::to_owned)).collect())
}

async fn wait_for_states(rig: &Rig, expected: &[&str]) -> Result<()> {
    let found = async || {
        let states = states(rig).await?;
        ensure!(states == expected, "they are {states:?}");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for(&format!("the dead letters to be {expected:?}"), LIMIT, found).await.with_context(|| rig.log())
}

async fn fix(rig: &Rig, number: &str) -> Result<()> {
    does(rig, &["edit", number, "--null", "headers", "--reason", "a typo"]).await?;
    does(rig, &["retry", number]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_are_stored_once_if_the_write_after_them_gets_no_answer() -> Result<()> {
    let users = |denied: &str| {
        format!(
            "authorization {{ users: [{{ user: u, password: u, permissions: {{ publish: {{ deny: [\"{denied}\"] }} }} }}] }}
            no_auth_user: u"
        )
    };
    let mut options = waljet_integration::options(&Pair::newest()?)?;
    options.nats.extra = users("$KV.waljet_dead_letters.*.*.count");
    let mut rig = Rig::start(options).await?;
    rig.set("dead_letter.store", "nats")?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    sql_on(&rig, REFUSED).await?;
    insert(&rig, 3..=4).await?;
    let has_failed = async || Ok::<_, anyhow::Error>(rig.log().contains("the store of dead letters is unavailable"));
    wait_for("a write to fail", LIMIT, has_failed).await.with_context(|| rig.log())?;
    rig.nats.reload(&users("nothing")).await?;
    wait_for_dead_letters(&rig, 1, 2).await?;
    assert_eq!(states(&rig).await?, ["dead", "parked", "parked"]);
    fix(&rig, "1").await?;
    wait_for_states(&rig, &[]).await?;
    rig.compare().await?.check_by_key()
}

/// Lets the requests on a subject arrive once more, the oldest last, after an operator has asked for a retry.
async fn arrive_late(mut rig: Rig, subject: &'static str) -> Result<()> {
    rig.set("dead_letter.store", "nats")?;
    let client = async_nats::connect(rig.nats.url()).await?;
    let mut requests = client.subscribe(subject).await?;
    client.flush().await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    sql_on(&rig, REFUSED).await?;
    wait_for_dead_letters(&rig, 1, 0).await?;
    does(&rig, &["retry", "1"]).await?;
    wait_for_states(&rig, &["dead"]).await?;
    // The store works on one request at a time, so the failed retry is settled after this.
    insert(&rig, 3..=3).await?;
    wait_for_dead_letters(&rig, 1, 1).await?;

    rig.relay()?.signal(libc::SIGSTOP)?;
    let late: Vec<_> = std::iter::from_fn(|| requests.next().now_or_never().flatten()).collect();
    ensure!(!late.is_empty(), "no request was sent to {subject}");
    fix(&rig, "1").await?;
    for request in late.into_iter().rev() {
        client.request_with_headers(request.subject, request.headers.unwrap_or_default(), request.payload).await?;
    }
    rig.relay()?.signal(libc::SIGCONT)?;
    stored(&rig, 3).await?;
    wait_for_states(&rig, &[]).await?;
    rig.compare().await?.check_by_key()
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_arrive_late_do_not_take_the_bucket_back() -> Result<()> {
    arrive_late(newest().await?, "$KV.waljet_dead_letters.>").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_purge_that_arrives_late_does_not_hide_the_next_decision() -> Result<()> {
    arrive_late(oldest().await?, "$JS.API.STREAM.PURGE.KV_waljet_dead_letters").await
}
