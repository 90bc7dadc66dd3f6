//! What happens to a relay and its servers.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;
use waljet_integration::{LIMIT, copy, make_standby, newest, slot_free, sql_on, take_streams_back};
use waljet_testbed::{Direction, Mode, Pair, Postgres, PostgresOptions, SLOT, connect, wait_for};

use super::trial::{Relay, Trial};
use crate::debezium;

/// The stream's duplicate window in the trials with a long outage, which would otherwise have to last for over two minutes.
const SHORT_WINDOW: Duration = Duration::from_secs(10);

/// How long the relay is away, compared with the duplicate window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outage {
    Short,
    Long,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill(Outage),
    VanishedMachine,
    PostgresRestart,
    NatsRestart,
    NatsLosesItsEnd,
    LostSlot(Outage),
    Failover,
}

pub(super) const FAULTS: [(&str, Fault); 9] = [
    ("kill, short outage", Fault::Kill(Outage::Short)),
    ("kill, long outage", Fault::Kill(Outage::Long)),
    ("vanished machine", Fault::VanishedMachine),
    ("PostgreSQL restarts", Fault::PostgresRestart),
    ("NATS restarts", Fault::NatsRestart),
    ("NATS loses its end", Fault::NatsLosesItsEnd),
    ("lost slot, short outage", Fault::LostSlot(Outage::Short)),
    ("lost slot, long outage", Fault::LostSlot(Outage::Long)),
    ("failover", Fault::Failover),
];

impl Fault {
    /// Starts a relay with the servers that this fault needs.
    pub(super) async fn prepare(self, relay: Relay) -> Result<Trial> {
        let mut rig = newest().await?;
        if let Self::Kill(Outage::Long) | Self::LostSlot(Outage::Long) = self {
            rig.set("nats.duplicate_window", &format!("{}s", SHORT_WINDOW.as_secs()))?;
        }
        if self != Self::Failover {
            let tuning = if self == Self::VanishedMachine { debezium::TAKEOVER } else { &[] };
            return Trial::start(relay, rig, None, tuning).await;
        }
        let standby = Postgres::start(PostgresOptions::new(&Pair::newest()?)).await?;
        make_standby(&rig, &standby).await?;
        rig.postgres.set(&[("synchronized_standby_slots", "standby")]).await?;
        Trial::start(relay, rig, Some(standby), &[]).await
    }

    /// Returns when both servers are available again.
    pub(super) async fn inject(self, trial: &mut Trial) -> Result<()> {
        match self {
            Self::Kill(outage) => {
                kill(trial, outage).await?;
                trial.program.start_again()
            }
            Self::VanishedMachine => replace_machine(trial),
            Self::PostgresRestart => {
                trial.rig.postgres.kill().await?;
                trial.supervise_for(2).await?;
                trial.rig.postgres.start_again().await
            }
            Self::NatsRestart => {
                trial.rig.nats.kill().await?;
                trial.supervise_for(2).await?;
                trial.rig.nats.start_again().await
            }
            Self::NatsLosesItsEnd => lose_end(trial).await,
            Self::LostSlot(outage) => {
                kill(trial, outage).await?;
                slot_free(&trial.rig).await?;
                sql_on(&trial.rig, &format!("SELECT pg_drop_replication_slot('{SLOT}')")).await?;
                trial.program.start_again()
            }
            Self::Failover => fail_over(trial).await,
        }
    }
}

/// Kills the relay at the worst moment: NATS has stored events, and their acknowledgements have not arrived.
async fn kill(trial: &mut Trial, outage: Outage) -> Result<()> {
    trial.to_nats.set(Mode::Stall(Direction::ToClient))?;
    sleep(Duration::from_secs(1)).await;
    trial.program.kill()?;
    trial.to_nats.set(Mode::Pass)?;
    sleep(if outage == Outage::Long { SHORT_WINDOW.mul_f64(1.5) } else { Duration::from_secs(1) }).await;
    Ok(())
}

/// No packet of the servers gets an answer any more. A replacement starts at once, with the files of the lost relay.
fn replace_machine(trial: &mut Trial) -> Result<()> {
    // It must not connect again before it is killed.
    trial.program.signal(libc::SIGSTOP)?;
    trial.to_postgres.strand_server_silently()?;
    trial.to_nats.strand_server_silently()?;
    trial.program.start_again()
}

/// Takes the files of NATS back by some seconds, as a power cut does with what was not synced.
async fn lose_end(trial: &mut Trial) -> Result<()> {
    let nats = &trial.rig.nats;
    let synced = nats.store_dir().with_extension("synced");
    nats.freeze().await?;
    copy(nats.store_dir(), &synced)?;
    nats.thaw().await?;
    trial.supervise_for(2).await?;
    ensure!(trial.catches_up().await?, "it has stored nothing that NATS could lose");
    take_streams_back(&trial.rig, &synced).await
}

/// Kills the primary once the standby has a lasting copy of the slot, as the manuals of both relays require.
async fn fail_over(trial: &Trial) -> Result<()> {
    let standby = trial.standby.as_ref().context("there is no standby")?;
    standby.set(&[("sync_replication_slots", "on")]).await?;
    let (old, new) = (connect(&trial.rig.postgres.url()).await?, connect(&standby.url()).await?);
    wait_for("the standby's copy of the slot", LIMIT, async || {
        // The copy is kept once the slot has reached a position that the standby can decode from.
        old.execute("SELECT pg_log_standby_snapshot()", &[]).await?;
        let copied = "SELECT FROM pg_replication_slots WHERE synced AND NOT temporary";
        anyhow::Ok(new.query_opt(copied, &[]).await?.is_some())
    })
    .await?;
    trial.rig.postgres.kill().await?;
    let is_promoted: bool = new.query_one("SELECT pg_promote()", &[]).await?.try_get(0)?;
    ensure!(is_promoted, "the standby was not promoted:\n{}", standby.log());
    trial.to_postgres.set_upstream(standby.port())
}
