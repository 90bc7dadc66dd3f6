//! A relay under a supervisor, with its servers.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::LastRawMessageErrorKind;
use waljet_integration::{broker, repair, run_cli, until_true};
use waljet_testbed::{Comparison, Postgres, Program, Proxy, Rig, STREAM, Workload, WorkloadOptions, connect};

use crate::debezium;

/// The service's transactions in a second. They have four events on average.
const RATE: f64 = 50.0;

/// How often the supervisor looks at the process.
const TICK: Duration = Duration::from_millis(500);

/// With both servers up, a relay counts as stopped after this many exits, or after this time.
const MOST_EXITS: u32 = 5;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Relay {
    Waljet,
    /// With `postgres.on_gap = "catch-up"`.
    WaljetWithCatchUp,
    Debezium,
}

pub(super) const RELAYS: [(&str, Relay); 3] = [
    ("waljet with defaults", Relay::Waljet),
    ("waljet with catch-up", Relay::WaljetWithCatchUp),
    ("Debezium Server", Relay::Debezium),
];

pub(super) struct Trial {
    relay: Relay,
    pub(super) program: Program,
    /// How often the process has ended by itself.
    pub(super) exits: u32,
    /// The address of the primary, which moves at a failover.
    pub(super) to_postgres: Proxy,
    /// The relay's way to NATS.
    pub(super) to_nats: Proxy,
    pub(super) standby: Option<Postgres>,
    pub(super) rig: Rig,
}

impl Trial {
    /// `waljet init` creates table, publication, slot and stream for each relay, so that all of them have the same.
    /// Debezium also gets the settings in `tuning`.
    pub(super) async fn start(
        relay: Relay,
        mut rig: Rig,
        standby: Option<Postgres>,
        tuning: debezium::Settings,
    ) -> Result<Self> {
        let (to_postgres, to_nats) = (Proxy::start(rig.postgres.port())?, Proxy::start(rig.nats.port())?);
        let (postgres, nats) = (rig.postgres.url_at(to_postgres.port()), rig.nats.url_at(to_nats.port()));
        rig.set("postgres.url", &postgres)?;
        rig.set("nats.url", &nats)?;
        if relay == Relay::WaljetWithCatchUp {
            rig.set("postgres.on_gap", "catch-up")?;
        }
        let init = run_cli(&rig, if standby.is_some() { &["init", "--failover"] } else { &["init"] }).await?;
        ensure!(init.code == 0, "waljet init failed:\n{}", init.err);

        let options = if relay == Relay::Debezium {
            debezium::configure(&rig, to_postgres.port(), &nats, &[debezium::RECOVERY, tuning].concat())?
        } else {
            rig.program_options(&["run"])
        };
        let program = Program::start(options)?;
        let reads = "EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'logical' AND active)";
        until_true(&rig, reads).await.with_context(|| program.log())?;
        Ok(Self { relay, program, exits: 0, to_postgres, to_nats, standby, rig })
    }

    /// The service uses the relay's proxy only for a failover. Its connections must not vanish with those of the relay.
    fn primary(&self) -> String {
        if self.standby.is_some() { self.rig.postgres.url_at(self.to_postgres.port()) } else { self.rig.postgres.url() }
    }

    pub(super) async fn start_service(&self) -> Result<Workload> {
        Workload::start(WorkloadOptions { rate: Some(RATE), ..WorkloadOptions::new(self.primary()) }).await
    }

    /// Starts the relay again if it has ended, whatever its exit code is.
    async fn supervise(&mut self) -> Result<()> {
        tokio::time::sleep(TICK).await;
        if self.program.ended()?.is_some() {
            self.exits += 1;
            self.program.start_again()?;
        }
        Ok(())
    }

    pub(super) async fn supervise_for(&mut self, seconds: u64) -> Result<()> {
        let began = Instant::now();
        while began.elapsed().as_secs() < seconds {
            self.supervise().await?;
        }
        Ok(())
    }

    /// Supervises the relay until it has stored an event that is committed now. Returns false if it has stopped.
    pub(super) async fn catches_up(&mut self) -> Result<bool> {
        let mark = fastrand::u64(..).to_string();
        let insert =
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('mark', $1, $1, '{}')";
        connect(&self.primary()).await?.execute(insert, &[&mark]).await?;
        let stream = broker(&self.rig).await?.get_stream(STREAM).await?;
        let (began, exits) = (Instant::now(), self.exits);
        while self.exits - exits < MOST_EXITS && began.elapsed() < RECOVERY_TIMEOUT {
            self.supervise().await?;
            match stream.get_last_raw_message_by_subject(&format!("outbox.*.{mark}")).await {
                Ok(_) => return Ok(true),
                Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(false)
    }

    pub(super) async fn compare(&self) -> Result<Comparison> {
        Comparison::read(&self.primary(), &self.rig.nats.url(), STREAM).await
    }

    /// Does what a person would do about missing events, and returns its name.
    pub(super) async fn repair(&mut self) -> Result<&'static str> {
        self.program.kill()?;
        let action = if self.relay == Relay::Debezium {
            std::fs::remove_file(self.rig.program_options(&[]).dir.join(debezium::OFFSET_FILE))?;
            "a new snapshot"
        } else {
            repair(&self.rig, &[]).await?;
            "waljet repair --yes"
        };
        self.program.start_again()?;
        Ok(action)
    }
}
