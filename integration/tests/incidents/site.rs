//! A team's installation: the servers, a stream, a relay with the privileges that `init` grants, and a subscriber.

use std::fs;

use anyhow::{Result, ensure};
use async_nats::jetstream::Context;
use serde_json::{Value, json};
use waljet_integration::{LIMIT, jetstream_at, options, run_cli_with, settings, until_true, wal_end};
use waljet_testbed::{Nats, NatsCluster, NatsOptions, Pair, Rig, STREAM, connect, wait_for};

use super::subscriber::{AGGREGATES, CONSUMER, Number, Subscriber};

pub(super) const RELAY_ROLE: &str = "CREATE ROLE relay LOGIN REPLICATION";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Servers {
    Newest,
    /// A nats-server that has no batches, and cannot set a consumer's position.
    Old,
    Cluster,
}

/// All streams but the first are declared by the team, and also store the messages of a payment service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamKind {
    Own,
    SharedWithBatches,
    SharedWithoutBatches,
    WorkQueue,
}

/// How an installation is set up before its incident.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    pub(super) kind: StreamKind,
    /// The stream's retention policy.
    pub(super) retention: &'static str,
    /// Whether PostgreSQL gives up a slot that retains more than a megabyte of WAL.
    pub(super) limits_wal: bool,
}

pub(super) struct Site {
    pub(super) rig: Rig,
    pub(super) servers: Servers,
    pub(super) layout: Layout,
    pub(super) subscriber: Subscriber,
    /// The events that the subscriber should get.
    pub(super) committed: Vec<Number>,
    /// The stream's configuration, as the team declares it.
    declared: Value,
    cluster: Option<NatsCluster>,
    url: String,
}

impl Site {
    /// Starts the servers and the relay.
    pub(super) async fn start(servers: Servers, layout: Layout) -> Result<Self> {
        let mut pair = Pair::newest()?;
        if servers == Servers::Old {
            pair.nats = Pair::oldest()?.nats;
        }
        let mut options = options(&pair)?;
        if layout.limits_wal {
            settings(
                &mut options,
                &[("max_slot_wal_keep_size", "1MB"), ("max_wal_size", "2MB"), ("min_wal_size", "2MB")],
            );
            options.postgres.initdb.push("--wal-segsize=1".into());
        }
        let mut rig = Rig::start(options).await?;
        let cluster = match servers {
            Servers::Cluster => Some(NatsCluster::start(NatsOptions::new(&pair), 3).await?),
            _ => None,
        };
        let url = cluster.as_ref().map_or_else(|| rig.nats.url(), NatsCluster::url);
        rig.use_broker(&url)?;
        let replicas = if cluster.is_some() { 3 } else { 1 };
        rig.set_raw("nats.replicas", &replicas.to_string())?;
        let mut declared = json!({
            "name": STREAM, "subjects": ["outbox.>", "payments.>"], "retention": layout.retention,
            "num_replicas": replicas, "duplicate_window": 120_000_000_000_u64,
        });
        if layout.kind == StreamKind::SharedWithBatches {
            declared["allow_batched"] = true.into();
        }
        if layout.kind == StreamKind::Own {
            declared["subjects"] = json!(["outbox.>"]);
        }
        let subscriber = Subscriber::new(&url, STREAM);
        let mut site = Self { rig, servers, layout, subscriber, committed: Vec::new(), declared, cluster, url };
        if layout.kind != StreamKind::Own || layout.retention != "limits" {
            site.declare_stream().await?;
        }
        site.sql(RELAY_ROLE).await?;
        site.rig.set("postgres.url", &site.rig.postgres.url().replace("postgres@", "relay@"))?;
        let administrator = site.rig.postgres.url();
        let init =
            run_cli_with(&site.rig, &[("WALJET_POSTGRES__URL", &administrator)], &["init", "--grant-to", "relay"])
                .await?;
        ensure!(init.code == 0, "{}{}", init.out, init.err);
        site.subscriber.declare().await?;
        site.start_relay().await?;
        Ok(site)
    }

    pub(super) async fn jetstream(&self) -> Result<Context> {
        jetstream_at(&self.url).await
    }

    pub(super) async fn sql(&self, sql: &str) -> Result<()> {
        Ok(connect(&self.rig.postgres.url()).await?.batch_execute(sql).await?)
    }

    /// Sends a request to JetStream's API until it succeeds, as a cluster may have no leader yet.
    pub(super) async fn api(&self, subject: &str, request: &Value) -> Result<Value> {
        wait_for(subject, LIMIT, async || {
            let reply: Value = self.jetstream().await?.request(subject.to_owned(), request).await?;
            ensure!(reply.get("error").is_none(), "{reply}");
            Ok(Some(reply))
        })
        .await
    }

    pub(super) async fn stream_info(&self) -> Result<Value> {
        self.api(&format!("STREAM.INFO.{}", self.subscriber.stream), &json!({})).await
    }

    /// Does what the team's service does at each start.
    pub(super) async fn declare_stream(&self) -> Result<()> {
        self.api(&format!("STREAM.CREATE.{STREAM}"), &self.declared).await.map(drop)
    }

    pub(super) async fn edit_stream(&self, key: &str, value: Value) -> Result<()> {
        let mut config = self.stream_info().await?["config"].take();
        config[key] = value;
        self.api(&format!("STREAM.UPDATE.{STREAM}"), &config).await.map(drop)
    }

    /// Publishes a message of the payment service, if the stream is shared with it.
    pub(super) async fn pay(&self) -> Result<()> {
        if self.layout.kind != StreamKind::Own {
            self.jetstream().await?.publish("payments.received", "{}".into()).await?.await?;
        }
        Ok(())
    }

    /// Commits events, each in its own transaction.
    pub(super) async fn commit(&mut self, count: usize) -> Result<()> {
        let client = connect(&self.rig.postgres.url()).await?;
        let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            VALUES ('order', $1, 'changed', $2::text::jsonb)";
        for _ in 0..count {
            let number = self.committed.last().map_or(1, |last| last + 1);
            client.execute(insert, &[&(number % AGGREGATES).to_string(), &json!({ "n": number }).to_string()]).await?;
            self.committed.push(number);
        }
        Ok(())
    }

    /// Commits events with a payment in their middle, and waits until they are published.
    pub(super) async fn publish(&mut self, count: usize) -> Result<()> {
        self.commit(count / 2).await?;
        self.until_published().await?;
        self.pay().await?;
        self.commit(count - count / 2).await?;
        self.until_published().await
    }

    pub(super) async fn until_published(&self) -> Result<()> {
        let end = wal_end(&self.rig).await?;
        until_true(&self.rig, &format!("SELECT confirmed_flush_lsn >= '{end}' FROM pg_replication_slots")).await
    }

    /// Lets the subscriber process events, and waits until the relay has recorded its position.
    pub(super) async fn consume(&mut self, count: usize) -> Result<()> {
        let floor = self.subscriber.receive(count).await?;
        let is_recorded = format!(
            "SELECT durable_consumers::jsonb @@ '$.consumers.{CONSUMER}.ack_floor >= {floor}' FROM waljet.journal"
        );
        until_true(&self.rig, &format!("coalesce(({is_recorded}), false)")).await
    }

    pub(super) async fn start_relay(&mut self) -> Result<()> {
        self.rig.start_relay()?;
        self.rig.ready().await
    }

    pub(super) async fn stop_relay(&mut self) -> Result<()> {
        if self.rig.relay()?.ended()?.is_none() {
            self.rig.relay()?.terminate(LIMIT)?;
        }
        until_true(&self.rig, "NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = 'relay')").await
    }

    fn nodes(&self) -> &[Nats] {
        self.cluster.as_ref().map_or(std::slice::from_ref(&self.rig.nats), NatsCluster::nodes)
    }

    /// Stops all NATS servers, does something with the files of each, and starts them again.
    pub(super) async fn restart_nats(&self, change: impl Fn(&Nats) -> Result<()>) -> Result<()> {
        for node in self.nodes() {
            node.stop().await?;
            change(node)?;
        }
        // No member of a cluster becomes healthy before most of them are running.
        futures_util::future::try_join_all(self.nodes().iter().map(Nats::start_again)).await?;
        match &self.cluster {
            Some(cluster) => cluster.wait_ready().await,
            None => Ok(()),
        }
    }

    pub(super) async fn lose_stream(&self) -> Result<()> {
        self.restart_nats(|node| Ok(fs::remove_dir_all(node.store_dir().join("jetstream"))?)).await
    }
}
