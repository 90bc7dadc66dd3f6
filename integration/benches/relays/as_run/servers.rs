//! Servers that are used for many runs. A backlog is written once; each run gets a copy of the slot and an empty stream.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::slot_free;
use waljet_testbed::{Authority, Nats, NatsCluster, NatsOptions, Pair, Rig, SLOT, STREAM, Validity, connect};

use super::setting::{Distance, SUBNET, Setting, Tls};
use crate::contestant::{Access, Contestant};
use crate::workload::Backlog;

/// The slot that stays before the backlog.
const KEPT: &str = "kept";

/// With the journal of the last run, a relay would refill the stream instead of reading the slot. An old build has no journal.
const FORGET_RUN: &str = "
    DELETE FROM waljet.checkpoint;
    DO $$ BEGIN
        DELETE FROM waljet.journal;
        DELETE FROM waljet.journal_page;
    EXCEPTION WHEN undefined_table THEN
    END $$";

/// Clients may choose whether they use TLS.
const NATS_TLS: &str = "tls { cert_file: server.crt, key_file: server.key }\nallow_non_tls: true";

/// What all servers have in common: programs, a certificate, and a cluster if one is needed.
pub(super) struct Site {
    pub(super) pair: Pair,
    authority: Authority,
    nats: NatsOptions,
    cluster: Option<NatsCluster>,
}

impl Site {
    pub(super) async fn start(settings: &[Setting]) -> Result<Self> {
        let pair = Pair { postgres: Pair::with_tls()?.postgres, ..Pair::newest()? };
        let authority = Authority::create()?;
        let hosts = Distance::ALL.map(|one| format!("IP:{}", one.address()));
        authority.issue("server", "server", &hosts.each_ref().map(String::as_str), Validity::InForce)?;
        let files = authority.files(&["server.key", "server.crt"])?;
        let nats = NatsOptions { extra: NATS_TLS.into(), files, ..NatsOptions::new(&pair) };
        let cluster = match settings.iter().map(|setting| setting.replicas).max() {
            Some(size @ 2..) => Some(NatsCluster::start(nats.clone(), size).await?),
            _ => None,
        };
        Ok(Self { pair, authority, nats, cluster })
    }
}

/// A database with a backlog, and a broker.
pub(super) struct Servers<'a> {
    site: &'a Site,
    /// The contestant for which they were set up.
    owner: Contestant,
    pub(super) rig: Rig,
    /// The configuration of the stream as `waljet init` creates it.
    stream: Value,
}

/// The servers of one run.
pub(super) struct Prepared {
    /// How the contestant reaches them.
    pub(super) access: Access,
    /// The broker's URL without TLS and delay.
    pub(super) broker: String,
    pub(super) broker_pids: Vec<u32>,
}

/// Returns whose servers a contestant uses. Polling changes the table, and another build may need other tables.
fn owner(contestant: Contestant) -> Contestant {
    match contestant {
        Contestant::Polling | Contestant::OtherWaljet(_) => contestant,
        _ => Contestant::DEFAULT,
    }
}

impl<'a> Servers<'a> {
    /// Starts as many as these contestants need.
    pub(super) async fn start_for(site: &'a Site, all: &[Contestant], backlog: Option<&Backlog>) -> Result<Vec<Self>> {
        let mut started = Vec::new();
        for contestant in all {
            if Self::of(&started, *contestant).is_err() {
                started.push(Self::start(site, owner(*contestant), backlog).await?);
            }
        }
        Ok(started)
    }

    /// Finds those of a contestant.
    pub(super) fn of(all: &[Self], contestant: Contestant) -> Result<&Self> {
        all.iter().find(|servers| servers.owner == owner(contestant)).context("its servers were not started")
    }

    async fn start(site: &'a Site, owner: Contestant, backlog: Option<&Backlog>) -> Result<Self> {
        let mut options = owner.rig_options(&site.pair)?;
        options.nats = site.nats.clone();
        options.postgres.files.clone_from(&site.nats.files);
        options.postgres.hba = vec![format!("host all all {SUBNET} trust")];
        // Otherwise a vacuum of the backlog would slow down one of the runs.
        options.postgres.settings.extend([("ssl".into(), "on".into()), ("autovacuum".into(), "off".into())]);
        let rig = owner.rig_with(options).await?;
        let client = connect(&rig.postgres.url()).await?;
        if owner != Contestant::Polling {
            client.batch_execute(&format!("SELECT pg_copy_logical_replication_slot('{SLOT}', '{KEPT}')")).await?;
        }
        if let Some(backlog) = backlog {
            backlog.write(&client).await.context("write the backlog")?;
            client.batch_execute("ANALYZE outbox; CHECKPOINT").await?;
        }
        let stream = request(&rig.nats.url(), "INFO", String::new()).await?["config"].take();
        request(&rig.nats.url(), "DELETE", String::new()).await?;
        Ok(Self { site, owner, rig, stream })
    }

    /// Creates the stream of a run.
    pub(super) async fn prepare(&self, setting: &Setting) -> Result<Prepared> {
        let cluster = self.site.cluster.as_ref().filter(|_| setting.replicas > 1);
        let brokers = cluster.map_or(std::slice::from_ref(&self.rig.nats), NatsCluster::nodes);
        let mut stream = self.stream.clone();
        stream["num_replicas"] = setting.replicas.into();
        let created = request(&brokers[0].url(), "CREATE", stream.to_string()).await?;
        // Each contestant gets the address of the stream's leader, so that chance does not decide.
        let leader = brokers.iter().find(|broker| created["cluster"]["leader"] == broker.name()).unwrap_or(&brokers[0]);
        let (scheme, mode) = match setting.tls {
            Tls::Neither => ("nats", "disable"),
            Tls::Postgres => ("nats", "require"),
            Tls::Both => ("tls", "require"),
        };
        let (host, port) = (setting.postgres.address(), self.rig.postgres.port());
        let access = Access {
            postgres: format!("postgres://postgres@{host}:{port}/postgres?sslmode={mode}"),
            nats: format!("{scheme}://{}:{}", setting.nats.address(), leader.port()),
            authority: (setting.tls != Tls::Neither).then(|| self.site.authority.path("ca.crt")),
            postgres_programs: self.site.pair.postgres.clone(),
        };
        Ok(Prepared { access, broker: leader.url(), broker_pids: brokers.iter().filter_map(Nats::pid).collect() })
    }

    /// Undoes a run whose contestant has ended.
    pub(super) async fn reset(&self, prepared: &Prepared) -> Result<()> {
        request(&prepared.broker, "DELETE", String::new()).await?;
        let client = connect(&self.rig.postgres.url()).await?;
        let statements = if self.owner == Contestant::Polling {
            ["UPDATE outbox SET published_at = NULL", "VACUUM FULL ANALYZE outbox", "CHECKPOINT"].map(str::to_owned)
        } else {
            slot_free(&self.rig).await?;
            [
                format!("SELECT pg_drop_replication_slot('{SLOT}')"),
                format!("SELECT pg_copy_logical_replication_slot('{KEPT}', '{SLOT}')"),
                FORGET_RUN.to_owned(),
            ]
        };
        for statement in statements {
            client.batch_execute(&statement).await.context(statement)?;
        }
        Ok(())
    }
}

/// Sends a request about the stream. JSON keeps settings that the client library does not know.
async fn request(broker: &str, what: &str, body: String) -> Result<Value> {
    let subject = format!("$JS.API.STREAM.{what}.{STREAM}");
    let answer = async_nats::connect(broker).await?.request(subject.clone(), body.into()).await?;
    let answer: Value = serde_json::from_slice(&answer.payload)?;
    ensure!(answer["error"].is_null(), "{subject}: {answer}");
    Ok(answer)
}
