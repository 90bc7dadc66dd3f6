//! Performs the steps of the pages about migration and backfill, with the SQL, the configuration and the commands that they show.

mod backfill;
mod page;
mod poller;
#[path = "../../benches/relays/polling.rs"]
mod polling;
mod service;

use std::collections::HashSet;

use anyhow::{Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, broker, newest, sql_on, stream_config};
use waljet_testbed::{Rig, STREAM, connect, stored_ids, wait_for};

use self::page::Page;
use self::service::{Producer, Service};

/// A service under load, and the page that its operator follows.
struct Migration {
    service: Service,
    page: Page,
    client: Client,
    rig: Rig,
}

impl Migration {
    async fn begin(rig: Rig, producer: Producer) -> Result<Self> {
        broker(&rig).await?.create_stream(stream_config("outbox.>")).await?;
        let (service, client) = (Service::start(&rig, producer).await?, connect(&rig.postgres.url()).await?);
        let page = Page::read_section("docs/reference/recipes.md", "Migrating from dual writes")?;
        let mut migration = Self { service, page, client, rig };
        migration.follow("1. Prepare the consumers").await?;
        migration.service.consume(&migration.rig, STREAM).await?;
        Ok(migration)
    }

    /// Performs the blocks of a section, with new events after each.
    async fn follow(&mut self, heading: &str) -> Result<()> {
        for block in self.page.blocks(heading)? {
            self.page.perform(&mut self.rig, &block).await?;
            self.service.more_events().await?;
        }
        Ok(())
    }

    async fn ids(&self, sql: &str) -> Result<HashSet<String>> {
        Ok(self.client.query(sql, &[]).await?.iter().map(|row| row.get(0)).collect())
    }

    /// Requires that a stream has all of the `present` events, and no row of the other way.
    async fn stream_has(&self, stream: &str, present: &HashSet<String>, other: &str) -> Result<()> {
        let stored = wait_for("the events of the overlap", LIMIT, async || {
            let stored: HashSet<String> = stored_ids(&self.rig.nats.url(), stream).await?.into_iter().collect();
            Ok::<_, anyhow::Error>(stored.is_superset(present).then_some(stored))
        });
        let stored = stored.await?;
        let absent = self.ids(&format!("SELECT id::text FROM outbox WHERE published_by = '{other}'")).await?;
        ensure!(
            !present.is_empty() && !absent.is_empty() && stored.is_disjoint(&absent),
            "{stream} has rows of {other}"
        );
        Ok(())
    }

    async fn there_and_back(mut self) -> Result<()> {
        self.follow("4. Verify").await?;
        self.follow("5. Run both publishers").await?;
        self.service.consume(&self.rig, "EVENTS").await?;
        self.follow("6. Cut over").await?;
        let both = self.ids("SELECT id::text FROM outbox WHERE published_by = 'both'").await?;
        self.stream_has(STREAM, &both, "waljet").await?;
        self.stream_has("EVENTS", &both, "old").await?;
        self.service.all_took_effect().await?;

        // The way back begins with events that only waljet should publish, and has not.
        self.rig.relay()?.kill()?;
        self.service.more_events().await?;
        self.follow("Switch back").await?;
        self.service.finish().await
    }
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_moves_from_a_poller_and_back_with_one_effect_for_each_event() -> Result<()> {
        let rig = newest().await?;
        sql_on(&rig, include_str!("../../../migrations/0001_outbox.up.sql")).await?;
        sql_on(&rig, polling::SCHEMA).await?;
        let (postgres, nats) = (rig.postgres.url(), rig.nats.url());
        let mut migration = Migration::begin(rig, Producer::Outbox).await?;
        migration.service.tasks.spawn(async move { polling::run(&postgres, &nats).await });
        migration.follow("2. Publish to a shadow stream").await?;
        migration.follow("3a. Adapt a poller").await?;
        migration.there_and_back().await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_moves_from_inline_calls_and_back_with_one_effect_for_each_event() -> Result<()> {
        let mut migration = Migration::begin(newest().await?, Producer::Inline).await?;
        migration.follow("2. Publish to a shadow stream").await?;
        let [statement, note_time] = &migration.page.blocks("3b. Adapt a service")?[..] else {
            panic!("expected two blocks")
        };
        migration.service.deploy(Producer::ByColumn(statement.text.clone())).await?;
        migration.page.perform(&mut migration.rig, note_time).await?;
        migration.service.more_events().await?;
        migration.there_and_back().await
    }
}
