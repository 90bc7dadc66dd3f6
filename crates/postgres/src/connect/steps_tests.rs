//! Tests which sessions the next step may reuse, and that reading a misspelt column fails.

use futures_util::FutureExt as _;
use waljet_fault::Fault;
use waljet_testbed::{Pair, Postgres, PostgresOptions};

use crate::connect::control_connection::{ControlConnection, READ_COMMITTED};
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, if_present, parsed};
use crate::connect::steps::Steps;

const CONTEXT: &str = "run a statement of the test";

async fn server() -> (ConnectOptions, Postgres) {
    let postgres = Postgres::start(PostgresOptions::new(&Pair::newest().unwrap())).await.unwrap();
    (ConnectOptions::parse(&postgres.url()).unwrap(), postgres)
}

/// Runs a step, and returns its server process.
async fn step<T>(options: &ConnectOptions, work: impl AsyncFnOnce(&mut ControlConnection) -> T) -> Result<u32, Fault> {
    let mut control = ControlConnection::connect(options).await?;
    let pid = parsed(&control.row(CONTEXT, "SELECT pg_backend_pid() AS pid").await?, "pid");
    work(&mut control).await;
    pid
}

async fn is_passed_on<T>(
    options: &ConnectOptions,
    work: impl AsyncFnOnce(&mut ControlConnection) -> T,
) -> Result<bool, Fault> {
    Ok(step(options, work).await? == step(options, async |_| ()).await?)
}

#[tokio::test]
#[ignore = "needs servers"]
async fn only_a_session_of_the_same_login_with_nothing_open_is_passed_on() -> Result<(), Fault> {
    let (options, postgres) = &server().await;
    let steps = Steps::begin();
    assert!(is_passed_on(options, async |_| ()).await?);
    assert!(is_passed_on(options, async |c| c.rows(CONTEXT, "TABLE missing").await).await?);
    assert!(is_passed_on(options, async |c| (c.begin(CONTEXT, READ_COMMITTED).await, c.commit(CONTEXT).await)).await?);
    assert!(!is_passed_on(options, async |c| c.begin(CONTEXT, READ_COMMITTED).await).await?);
    assert!(!is_passed_on(options, async |c| c.rows(CONTEXT, "BEGIN; TABLE missing; COMMIT").await).await?);
    assert!(!is_passed_on(options, async |c| c.forbid_writes().await).await?);
    assert!(!is_passed_on(options, async |c| c.try_lock(CONTEXT, "1").await).await?);
    assert!(!is_passed_on(options, async |c| c.transaction().await.is_ok()).await?);
    assert!(!is_passed_on(options, async |c| c.stream(CONTEXT, "SELECT").await.is_ok()).await?);
    assert!(!is_passed_on(options, async |c| c.rows(CONTEXT, "SELECT pg_sleep(5)").now_or_never()).await?);

    let (mut pooled, unrelated) = (options.clone(), ConnectOptions::parse(&postgres.url())?);
    pooled.pooled = true;
    for other in [options.named("other"), options.with_dbname("template1"), pooled, unrelated] {
        assert_ne!(step(options, async |_| ()).await?, step(&other, async |_| ()).await?);
    }

    step(options, async |_| ()).await?;
    let _own = ControlConnection::log_in(options).await?;
    assert!(Steps::take_idle().is_none(), "a session has waited during a login");
    drop(steps);
    assert!(!is_passed_on(options, async |_| ()).await?);
    Ok(())
}

#[tokio::test]
#[ignore = "needs servers"]
async fn no_step_gets_the_settings_of_the_last_one() -> Result<(), Fault> {
    const SETTINGS: &str = "SELECT concat_ws(' ', current_setting('statement_timeout'), current_setting('synchronous_commit'), \
        current_setting('jit')) AS settings";
    let (direct, _postgres) = server().await;
    let mut pooled = direct.clone();
    pooled.pooled = true;
    let _steps = Steps::begin();
    for (options, usual) in [(&direct, "10s local off"), (&pooled, "10s local on")] {
        let settings = async |control: &mut ControlConnection| {
            parsed::<String>(&control.row(CONTEXT, SETTINGS).await?, "settings")
        };
        let change = async |control: &mut ControlConnection| {
            control.set(&[("statement_timeout", "0"), ("synchronous_commit", "on"), ("jit", "off")]).await.unwrap();
            assert_eq!(settings(control).await.unwrap(), "0 on off");
        };
        let first = step(options, change).await?;
        let next = step(options, async |control| assert_eq!(settings(control).await.unwrap(), usual)).await?;
        assert_eq!(first == next, !options.pooled);
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs servers"]
#[cfg_attr(debug_assertions, should_panic(expected = "the query has no column \"is_redy\""))]
async fn a_misspelt_column_fails_in_the_debug_build() {
    let (options, _postgres) = server().await;
    let rows = options.rows(CONTEXT, "SELECT true AS is_ready").await.unwrap();
    assert!(flag(&rows[0], "is_ready") && if_present(&rows[0], "of_a_later_release").is_none());
    assert!(!flag(&rows[0], "is_redy"));
}
