//! A service that passes its own client of async-nats 0.51 to the public crates.

use std::sync::Arc;

use anyhow::Result;
use async_nats_0_51::Client;
use tokio::time::timeout;
use waljet_consumer::reader::{Position, Requests, Stream};
use waljet_event::SubjectSpace;
use waljet_integration::LIMIT;
use waljet_stream::reader::Access;
use waljet_stream::{Archive, Broker, Cursor, Part, Refused, Selection};
use waljet_testbed::Pair;

use super::world::{STREAM, World};

/// Only has to compile: no argument says which client this `Access` is for.
#[expect(dead_code, reason = "it is a test of type inference")]
async fn observe_archive(archive: Arc<dyn Archive>, space: &SubjectSpace) -> bool {
    Stream::observe(Access::Archive(archive, space), ">", 0, Refused::fault).await.is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_of_async_nats_0_51_still_reads_a_stream() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 1).await?;
    world.publish(3).await?;
    let client: Client = async_nats_0_51::connect(world.nats.url()).await?;
    let requests: Requests = Requests::new(client, "$JS.API").with_journal(None).with_archive(None);
    let client: &Client = requests.client();
    client.flush().await?;

    let mut pages =
        Stream::open(requests.clone(), STREAM, "outbox.>").await?.pages(Position::default(), 2, LIMIT).await;
    let page = timeout(LIMIT, pages.next()).await?.unwrap();
    assert_eq!(page.events[0].0.sequence, 1);
    assert_eq!(Stream::observe(Access::Nats(requests.clone(), STREAM), ">", 0, Refused::fault).await?.bounds.last, 3);
    let broker = Broker::find(requests.clone(), None, vec!["outbox.>".to_owned()]).await?;
    let selection = Selection { stream: &broker.stream, filters: &broker.subjects, from: 2, part: Part::Whole };
    let mut cursor = Cursor::open(&requests, selection, 1).await.unwrap();
    assert_eq!(cursor.next().await.unwrap().unwrap().payload, "2");
    Ok(())
}
