//! One table pattern serves tenants that come and go, while the relay is killed and loses its slot and its stream.
//!
//! The configuration is never edited, and only an incident restarts the relay. After each step, the stream must have
//! every committed event once and in the order of its aggregate, unless the event's table was dropped before the relay
//! or a repair could read it. `WALJET_SEED` repeats the steps and the transactions, but not their timing.

mod service;

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use waljet_integration::{
    LIMIT, broker, good, messages, pause, rig, run_cli, run_cli_with, seed, settings, slot_free, sql_on, until_true,
};
use waljet_testbed::{Rig, STREAM, wait_for};

use self::service::{Service, State, Stored, Work};
use super::tables::until_passed;
use crate::common::bounds::peak_kib;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The service works, and nothing fails.
    Work,
    /// A migration only creates its table, and `waljet init` does the rest.
    Init,
    Kill,
    Lose {
        slot: bool,
        stream: bool,
    },
}

struct Installation {
    rig: Rig,
    service: Service,
    random: Rng,
    /// The most memory that a relay has had.
    relay_kib: Option<u64>,
}

/// Runs the same `waljet init` as at the installation: as the administrator, and without a decision about any rows.
async fn init(rig: &Rig) -> Result<()> {
    let administrator = rig.postgres.url();
    let init = run_cli_with(rig, &[("WALJET_POSTGRES__URL", &administrator)], &["init", "--grant-to", "relay"]).await?;
    ensure!(init.code == 0, "init exits with {}:\n{}{}", init.code, init.out, init.err);
    Ok(())
}

impl Installation {
    /// Starts a relay whose role has only the privileges that `init` grants.
    async fn start(source: &str) -> Result<Self> {
        let seed = seed()?;
        println!("WALJET_SEED={seed}");
        let mut random = Rng::with_seed(seed);
        // PostgreSQL's default, which determines how many tables can be locked at once.
        let mut rig = rig(|options| settings(options, &[("max_connections", "100")])).await?;
        rig.set("postgres.source", source)?;
        rig.set("postgres.url", &rig.postgres.url().replace("postgres@", "relay@"))?;
        rig.set("outbox.table", "tenant_*.outbox")?;
        // The broker must not hide duplicates.
        rig.set("nats.duplicate_window", "100ms")?;
        sql_on(&rig, &format!("CREATE ROLE relay LOGIN {}", if rig.polls() { "" } else { "REPLICATION" })).await?;
        let service = Service::start(&rig, random.fork()).await?;
        init(&rig).await?;
        rig.start_relay()?;
        rig.ready().await?;
        Ok(Self { rig, service, random, relay_kib: None })
    }

    /// Runs all steps in each round, after adding tenants. No tenant is dropped in the first round, so its repairs have
    /// to be complete.
    async fn run(&mut self, rounds: usize, tenants: usize) -> Result<()> {
        for round in 1..=rounds {
            let work = if round == 1 { Work::Migrations } else { Work::Everything };
            if work == Work::Everything {
                self.service.drop_tenant().await?;
            }
            self.service.grow_to(tenants * round / rounds).await?;
            self.admit_waiting().await.with_context(|| format!("add the tenants of round {round}"))?;
            let mut steps = vec![Step::Work, Step::Init, Step::Kill, Step::Lose { slot: false, stream: true }];
            if !self.rig.polls() {
                steps.push(Step::Lose { slot: true, stream: self.random.u8(0..3) == 0 });
            }
            self.random.shuffle(&mut steps);
            for step in steps {
                println!("round {round}: {step:?}, with {} tables", self.service.tables(State::Flowing).len());
                Box::pin(self.take(step, work)).await.with_context(|| format!("{step:?} in round {round}"))?;
            }
        }
        self.admit_waiting().await?;
        good(&self.rig).await?;
        self.measure_relay()?;
        let (exit, _) = self.rig.relay()?.terminate(LIMIT)?;
        ensure!(exit.success(), "the relay has ended with {exit}");
        self.service.check(&messages(&self.rig).await?)
    }

    async fn take(&mut self, step: Step, work: Work) -> Result<()> {
        match step {
            Step::Work => {}
            Step::Init => {
                self.service.create_table_only().await?;
                self.service.work(work.min(Work::Migrations)).await?;
                self.settle().await?;
                return self.admit_waiting().await;
            }
            Step::Kill => {
                self.kill(work).await?;
                self.service.work(work).await?;
                self.rig.start_relay()?;
            }
            Step::Lose { slot, stream } => {
                // Without new drops, the exit code shows how the repair treats the earlier ones.
                let work = if self.random.bool() { work } else { Work::Migrations };
                self.lose(slot, stream, work).await?;
                self.rig.start_relay()?;
            }
        }
        self.service.work(work).await?;
        self.settle().await
    }

    /// Runs `waljet init` while the relay runs and all tenants write.
    async fn admit_waiting(&mut self) -> Result<()> {
        tokio::try_join!(init(&self.rig), self.service.work(Work::Writes))?;
        self.service.note_init();
        self.settle().await
    }

    fn measure_relay(&mut self) -> Result<()> {
        self.relay_kib = self.relay_kib.max(peak_kib(self.rig.relay()?.pid(), None));
        Ok(())
    }

    /// Kills the relay while the service works.
    async fn kill(&mut self, work: Work) -> Result<()> {
        self.measure_relay()?;
        let kill = async {
            pause(&mut self.random, 400).await;
            let relay = self.rig.relay()?;
            ensure!(relay.ended()?.is_none(), "the relay has ended by itself");
            relay.kill()
        };
        tokio::try_join!(kill, self.service.work(work))?;
        until_true(&self.rig, "NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = 'relay')").await
    }

    /// Kills the relay, takes its slot or its stream away, and repairs that while the service works.
    async fn lose(&mut self, slot: bool, stream: bool, work: Work) -> Result<()> {
        // The exit code depends on what the relay has recorded, so let it record everything up to this step.
        until_passed(&self.rig, &self.service.write_marker().await?).await?;
        until_true(&self.rig, "SELECT bool_and(durable_consumers IS NOT NULL) FROM waljet.journal").await?;
        let dropped_earlier = self.service.tables(State::Dropped).len();
        self.kill(work).await?;
        let committed = self.service.committed();
        self.service.work(work).await?;
        if slot {
            slot_free(&self.rig).await?;
            sql_on(&self.rig, "SELECT pg_drop_replication_slot('waljet')").await?;
            self.service.note_lost_slot();
        }
        let mut loses_events = false;
        if stream {
            broker(&self.rig).await?.delete_stream(STREAM).await?;
            loses_events = self.service.note_lost_stream(&committed);
        }
        // A repair cannot tell whether a table had unpublished rows when it was dropped, and cannot read a waiting one.
        let dropped = self.service.tables(State::Dropped).len();
        let may_lack_events =
            dropped > dropped_earlier || stream && dropped > 0 || !self.service.tables(State::Waiting).is_empty();
        let codes: &[i32] = match (loses_events, may_lack_events) {
            (true, _) => &[3],
            (false, true) => &[0, 3],
            (false, false) => &[0],
        };
        let (repair, ()) =
            tokio::try_join!(run_cli(&self.rig, &["repair", "--yes"]), self.service.work(Work::Migrations))?;
        let (code, out, err) = (repair.code, repair.out, repair.err);
        ensure!(codes.contains(&code), "the repair exits with {code}, expected one of {codes:?}:\n{out}{err}");
        Ok(())
    }

    /// Waits until the running relay has published all that is due, and checks the stream and the status.
    async fn settle(&mut self) -> Result<()> {
        // A stream that was refilled can end with an empty sequence, which `messages` would wait for.
        self.service.write_marker().await?;
        let published = wait_for("the stream to have all due events", LIMIT, async || {
            if let Some(exit) = self.rig.relay()?.ended()? {
                return Ok(Some(Err(exit)));
            }
            let all = messages(&self.rig).await?;
            self.service.check_complete(&Stored::of(&all)?)?;
            anyhow::Ok(Some(Ok(all)))
        });
        match published.await? {
            Ok(all) => self.service.check(&all)?,
            Err(exit) => bail!("the relay has ended with {exit}"),
        }
        // A dropped table is no alarm, unless it was polled. The operator then clears the report.
        let (waiting, mut cleared) = (self.service.tables(State::Waiting), "NULL".to_owned());
        if self.rig.polls() {
            cleared = format!("'{{{}}}'", self.service.tables(State::Dropped).join(","));
        }
        let clear = format!(
            "DELETE FROM waljet.covered_table WHERE state = 'lost' AND split_part(outbox_name, ' ', 1) = ANY ({cleared}::text[])"
        );
        wait_for("the status", LIMIT, async || {
            sql_on(&self.rig, &clear).await?;
            let status = run_cli(&self.rig, &["status"]).await?;
            let names_one = waiting.iter().any(|table| status.out.contains(table));
            let is_right = if waiting.is_empty() { status.code == 0 } else { status.code == 3 && names_one };
            ensure!(is_right, "{waiting:?} wait, and it exits with {}:\n{}{}", status.code, status.out, status.err);
            Ok(true)
        })
        .await
    }
}

async fn tenants_come_and_go(source: &str) -> Result<()> {
    let mut installation = Installation::start(source).await?;
    Box::pin(installation.run(2, 12)).await.with_context(|| installation.rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn tenants_come_and_go_with_a_slot() -> Result<()> {
    tenants_come_and_go("wal").await
}

mod long {
    use std::convert::Infallible;

    use waljet_integration::nap;
    use waljet_testbed::connect;

    use super::*;
    use crate::common::bounds::memory_kib;

    const TENANTS: usize = 1000;

    /// The limit for the relay, and for the private memory of each session.
    const MAX_KIB: u64 = 64 << 10;

    /// A walsender also caches the definition of each table that it decodes.
    const WALSENDER_CACHE_KIB: u64 = 64 * TENANTS as u64;

    /// Keeps the most private memory that a session of the relay or of a command has had, and the same for walsenders.
    async fn watch_sessions(url: &str, peaks: &mut [Option<u64>; 2]) -> Result<Infallible> {
        let client = connect(url).await?;
        let sql = "SELECT pid, backend_type = 'walsender' FROM pg_stat_activity WHERE application_name LIKE 'waljet%'";
        loop {
            for row in client.query(sql, &[]).await? {
                let peak = &mut peaks[usize::from(row.get::<_, bool>(1))];
                *peak = (*peak).max(memory_kib(row.get::<_, i32>(0).try_into()?, "RssAnon"));
            }
            nap(50).await;
        }
    }

    async fn a_thousand_tenants_fit_into_64_mib(source: &str) -> Result<()> {
        let mut installation = Installation::start(source).await?;
        let (url, mut peaks) = (installation.rig.postgres.url(), [None; 2]);
        let result = tokio::select! {
            result = Box::pin(installation.run(4, TENANTS)) => result,
            Err(error) = watch_sessions(&url, &mut peaks) => Err(error),
        };
        let ([session, walsender], relay) = (peaks, installation.relay_kib);
        println!("the most memory in KiB: relay {relay:?}, session {session:?}, walsender {walsender:?}");
        result.with_context(|| installation.rig.log())?;
        ensure!(relay.and(session).is_some() || !cfg!(target_os = "linux"), "the memory was not measured");
        ensure!(relay <= Some(MAX_KIB), "the relay has had {relay:?} KiB");
        ensure!(session <= Some(MAX_KIB), "a session has had {session:?} KiB");
        ensure!(walsender <= Some(MAX_KIB + WALSENDER_CACHE_KIB), "a walsender has had {walsender:?} KiB");
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_thousand_tenants_fit_into_64_mib_with_a_slot() -> Result<()> {
        a_thousand_tenants_fit_into_64_mib("wal").await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_thousand_tenants_fit_into_64_mib_with_polling() -> Result<()> {
        a_thousand_tenants_fit_into_64_mib("poll").await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn tenants_come_and_go_with_polling() -> Result<()> {
        tenants_come_and_go("poll").await
    }
}
