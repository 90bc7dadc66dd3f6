//! Tests of dead letters when their store or the stream is restored to an earlier state.

use std::time::Duration;

use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_fault::Code;
use waljet_pipeline::error::STREAM_WENT_BACK;
use waljet_pipeline::restore::catch_up::Policy;
use waljet_pipeline::testing::{
    Broker, BrokerFaults, Fence, MemoryCheckpoints, Repair, SimulatedDatabase, SimulatedTransaction, SourceFaults, key,
    options, status_tracker,
};
use waljet_pipeline::{DeadLetterState, Pipeline, WindowOptions};

/// The broker rejects this event at first.
const REFUSED: &str = "event-20";

/// Servers on which 40 events are committed within 4 s.
fn servers() -> Repair {
    let broker = Broker::new(Fence::ExpectedSequence, BrokerFaults::default(), Duration::from_millis(100), 1);
    broker.refuse([REFUSED.to_owned()]);
    let transaction = |number: u64| SimulatedTransaction {
        at: Duration::from_millis(number * 100),
        commit_lsn: Lsn(number * 1_000),
        end_lsn: Lsn(number * 1_000 + 96),
        changes: vec![Some(format!("event-{number}"))],
    };
    let database =
        SimulatedDatabase::new((1..=40).map(transaction).collect(), broker.clone(), SourceFaults::default(), 1);
    let servers = Repair::new(&database, &broker, &MemoryCheckpoints::new(0.0, 1).in_the_database(), 1);
    database.set_dead_letters(servers.dead_letters.clone(), []);
    servers
}

/// Runs a relay for a while; returns the code that ended it.
async fn relay(servers: &Repair) -> Option<Code> {
    let parts = servers.database.parts(servers.checkpoints.of_another_process(), servers.checked_dead_letters());
    let (_stop, stopped) = watch::channel(false);
    let running = Pipeline::new(parts, options(), status_tracker(WindowOptions::default()), 1).run(stopped);
    tokio::time::timeout(Duration::from_secs(30), running).await.ok()?.err().map(|fault| fault.code)
}

async fn with_dead_letters() -> Repair {
    let servers = servers();
    assert_eq!(relay(&servers).await, None);
    assert!(servers.dead_letters.open() > 1, "no event is parked");
    servers
}

async fn retry(servers: &Repair) {
    servers.broker.accept(REFUSED);
    for (number, _) in servers.dead_letters.in_state(&[DeadLetterState::Dead]) {
        servers.dead_letters.retry(number);
    }
    assert_eq!(relay(servers).await, None);
}

async fn catch_up(servers: &mut Repair) {
    assert_eq!(relay(servers).await, Some(STREAM_WENT_BACK));
    servers.run(Policy::Any).await.unwrap();
}

fn assert_all_stored_once_and_in_order(servers: &Repair) {
    let [mut committed, mut stored] = [servers.database.ledger(), servers.broker.stored()];
    committed.sort_by_key(|id| key(id));
    stored.sort_by_key(|id| key(id));
    assert_eq!(stored, committed);
    assert_eq!(servers.dead_letters.open(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_catch_up_restores_published_dead_letters() {
    let mut servers = with_dead_letters().await;
    retry(&servers).await;
    servers.broker.recreate(0);
    catch_up(&mut servers).await;
    assert_all_stored_once_and_in_order(&servers);
}

#[tokio::test(start_paused = true)]
async fn lost_events_are_restored_before_the_open_dead_letters_of_their_key() {
    let mut servers = with_dead_letters().await;
    servers.broker.recreate(0);
    catch_up(&mut servers).await;
    retry(&servers).await;
    assert_all_stored_once_and_in_order(&servers);
}

#[tokio::test(start_paused = true)]
async fn published_dead_letters_that_are_open_again_are_closed() {
    let servers = with_dead_letters().await;
    let backup = servers.dead_letters.backup();
    retry(&servers).await;
    servers.dead_letters.restore(&backup);
    assert_eq!(relay(&servers).await, None);
    assert_all_stored_once_and_in_order(&servers);
}

#[tokio::test(start_paused = true)]
async fn a_store_that_lost_dead_letters_is_a_gap_that_a_catch_up_closes() {
    let mut servers = servers();
    let backup = servers.dead_letters.backup();
    assert_eq!(relay(&servers).await, None);
    servers.dead_letters.restore(&backup);
    catch_up(&mut servers).await;
    retry(&servers).await;
    assert_all_stored_once_and_in_order(&servers);
}
