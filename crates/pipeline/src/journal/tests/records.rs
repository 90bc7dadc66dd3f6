//! Tests of a record-only journal on a stream that allows a refill, as a repair or `lanes` mode of 0.7.0 leaves it.

use super::*;

/// Returns servers with six events in a record of two pages, whose boundary is drawn.
async fn recorded() -> TestServers {
    let servers = TestServers::with(2).await;
    servers.publish(3..=6).await;
    servers.recorder.write_up_to(6).await.unwrap();
    let Head { stream, created, .. } = servers.head().await;
    servers.change(JournalChange::RecordOnly { stream, created, lost_from: None }).await;
    servers.change(JournalChange::Holes("0".into(), Vec::new())).await;
    servers.change(JournalChange::Boundary(Some(Boundary { limits: Some([].into()), ..Boundary::default() }))).await;
    servers.recorder.stop();
    servers
}

#[tokio::test(start_paused = true)]
async fn a_relay_gives_a_record_its_sequences_and_keeps_what_it_knows_about_expired_events() {
    let servers = recorded().await;
    servers.broker.remove(1..=2);
    servers.recorder.attach(Mismatch::IsGap).await.unwrap();
    servers.recorder.write_up_to(6).await.unwrap();
    let (head, (boundary, _)) = (servers.head().await, servers.journal.boundary().await.unwrap().unwrap());
    assert_eq!((head.is_record_only, head.floor), (false, 3));
    assert_eq!(Vec::from_iter(servers.journal.entries().iter().map(|entry| entry.sequence)), [1, 2, 3, 4, 5, 6]);
    assert!(boundary.limits.is_some() && boundary.is_outdated);
}

#[tokio::test(start_paused = true)]
async fn a_record_stays_for_a_catch_up_and_while_it_shows_a_loss() {
    let servers = recorded().await;
    let known = servers.broker.mark();
    let opening = Opening { known: Some(&known), ..Opening::default() };
    servers.recorder.attach_to(Opening { is_catch_up: true, ..opening }, Mismatch::IsAccepted).await.unwrap();
    servers.broker.lose(5..=6);
    assert_eq!(servers.recorder.attach_to(opening, Mismatch::IsGap).await.unwrap_err().code, error::STREAM_WENT_BACK);
    assert!(servers.head().await.is_record_only);
}
