//! Requests a second from a backlog, beside wrk. The first requests are not timed: they wait for thousands of handshakes.

use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::Config;
use waljet_testbed::{Program, ProgramOptions, wait_for};

use super::endpoint::{Certificate, Endpoint, HOSTS, THREAD};
use super::setup::{Row, Setup};
use crate::meter::{Cpu, peak_memory, thread_ran};
use crate::report::Spread;

const TARGETS: usize = 1000;
/// A run is timed from this many answers on. There are more events than it can send.
const WARM_UP: u64 = 10_000;
const RUN: Duration = Duration::from_secs(6);
const EVENTS: usize = 150_000;
const ATTEMPTS: &str = "WALJET_ATTEMPTS";

/// Who sends, and to whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Case {
    OneHost,
    /// It can only send to one host.
    Wrk,
    ManyHosts,
    SomeSilent,
    /// The deliverer still writes its log, since that has no switch. So this shows only what the log costs NATS.
    AttemptsDropped,
    OtherBuild,
    /// Only its memory is of interest.
    LongAnswers,
}

impl Case {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::OneHost => "waljet, one host",
            Self::Wrk => "wrk, 2,000 connections",
            Self::ManyHosts => "waljet, 1,000 hosts",
            Self::SomeSilent => "waljet, 100 targets silent",
            Self::AttemptsDropped => "waljet, attempts not stored",
            Self::OtherBuild => "other build, one host",
            Self::LongAnswers => "waljet, long answers",
        }
    }
}

/// What one run has shown.
#[derive(Debug)]
pub(super) struct Run {
    rate: f64,
    /// Microseconds for each request: the sender, NATS, PostgreSQL, the endpoint.
    cpu: [f64; 4],
    memory: f64,
    /// Both for 100 requests, with those that are not timed.
    handshakes: f64,
    resumed: f64,
}

/// The runs of each case, round by round.
pub(super) struct Runs(Vec<(Case, Vec<Run>)>);

pub(super) async fn measure(setup: &Setup, rounds: usize) -> Result<Runs> {
    let mut cases = vec![Case::OneHost, Case::Wrk, Case::ManyHosts, Case::SomeSilent, Case::AttemptsDropped];
    cases.extend(other_build().map(|_| Case::OtherBuild));
    setup.add_targets(TARGETS, "''").await?;
    setup.store(EVENTS, &format!("floor(random() * {TARGETS})"), "n % 10000").await?;
    let mut runs: Vec<_> = cases.into_iter().map(|case| (case, Vec::new())).collect();
    let mut race = Race { setup, certificate: Certificate::issue()?, body_bytes: 0 };
    for round in 1..=rounds {
        for (case, runs) in &mut runs {
            let run = race.run(*case).await.context(case.name())?;
            eprintln!("  round {round}, {}: {:.0}/s", case.name(), run.rate);
            runs.push(run);
        }
    }
    Ok(Runs(runs))
}

/// Most payloads are as large as they can be without counting against the limit for bodies.
pub(super) async fn memory_with_large_messages(setup: &Setup) -> Result<Row> {
    setup.add_targets(TARGETS, "''").await?;
    let (tenant, bytes) = (format!("floor(random() * {TARGETS})"), "CASE n % 200 WHEN 0 THEN 900000 ELSE 3300 END");
    setup.store_sized(EVENTS / 2, &tenant, "n", bytes).await?;
    let run = Race { setup, certificate: Certificate::issue()?, body_bytes: 0 }.run(Case::LongAnswers).await?;
    let what = "peak memory with 1,000 hosts with TLS, payloads of up to 900 KB, and answers of up to 100 KB";
    Ok((what.to_owned(), format!("{:.0} MiB", run.memory)))
}

fn other_build() -> Option<PathBuf> {
    std::env::var_os("WALJET_OTHER_BUILD").map(PathBuf::from)
}

struct Race<'a> {
    setup: &'a Setup,
    certificate: Certificate,
    /// The size of the deliverer's bodies, which wrk sends, too.
    body_bytes: u64,
}

impl Race<'_> {
    async fn run(&mut self, case: Case) -> Result<Run> {
        let hosts = if matches!(case, Case::ManyHosts | Case::LongAnswers) { HOSTS } else { 1 };
        let endpoint = Endpoint::start(&self.certificate, hosts)?;
        let options = if case == Case::Wrk { self.wrk(&endpoint)? } else { self.deliverer(case, &endpoint).await? };
        let (mut sender, counts, rig) = (Program::start(options)?, &endpoint.counts, &self.setup.rig);
        let pids = [Some(sender.pid()), rig.nats.pid(), rig.postgres.pid()];
        let used = || -> Result<[f64; 4]> {
            let [sender, nats, postgres] = pids.map(|pid| Cpu::of(pid.context("a server has ended")?));
            Ok([sender?.total(), nats?.total(), postgres?.total(), thread_ran(THREAD)?])
        };
        let warm = wait_for("the first answers", 8 * RUN, async || counts.answers.load(Relaxed) >= WARM_UP).await;
        warm.with_context(|| sender.log())?;
        let (began, earlier, before) = (Instant::now(), counts.answers.load(Relaxed), used()?);
        tokio::time::sleep(RUN).await;
        let (answers, seconds) = ((counts.answers.load(Relaxed) - earlier) as f64, began.elapsed().as_secs_f64());
        let (after, all) = (used()?, answers + earlier as f64);
        ensure!(answers > 0.0 && sender.ended()?.is_none(), "it does not send:\n{}", sender.log());
        self.body_bytes = counts.body_bytes.load(Relaxed);
        Ok(Run {
            rate: answers / seconds,
            cpu: std::array::from_fn(|of| (after[of] - before[of]) * 1e6 / answers),
            memory: peak_memory(sender.pid())?,
            handshakes: counts.handshakes.load(Relaxed) as f64 * 100.0 / all,
            resumed: counts.resumed.load(Relaxed) as f64 * 100.0 / all,
        })
    }

    /// One thread, as the deliverer has.
    fn wrk(&self, endpoint: &Endpoint) -> Result<ProgramOptions> {
        let program = std::env::var_os("WALJET_WRK").context("WALJET_WRK does not name wrk: run ./bench --webhooks")?;
        let options = self.setup.rig.program_options(&[]);
        let script = format!("wrk.method = 'POST'\nwrk.body = string.rep('x', {})\n", self.body_bytes);
        std::fs::write(options.dir.join("post.lua"), script).context("write the script of wrk")?;
        let args = format!("-t 1 -c 2000 -d 1m --timeout 15s -s post.lua https://{}/", endpoint.hosts[0]);
        let (args, log) = (args.split(' ').map(Into::into).collect(), options.dir.join("wrk.log"));
        Ok(ProgramOptions { program: program.into(), args, log, ..options })
    }

    /// Lets a new deliverer begin with the first event. Only what it needs to reach the endpoint is set.
    async fn deliverer(&self, case: Case, endpoint: &Endpoint) -> Result<ProgramOptions> {
        let Setup { rig, client, .. } = self.setup;
        let url = |(target, host)| match case {
            Case::SomeSilent if target < TARGETS / 10 => format!("https://{host}/silent"),
            Case::LongAnswers if target < TARGETS / 10 => format!("https://{host}/long"),
            _ => format!("https://{host}/"),
        };
        let urls: Vec<_> = (0..TARGETS).zip(endpoint.hosts.iter().cycle()).map(url).collect();
        client.execute("UPDATE waljet.target SET url = ($1::text[])[name::int + 1]", &[&urls]).await?;
        let forget = "TRUNCATE waljet.delivery, waljet.target_state, waljet.target_event, waljet.target_recent,
            waljet.target_change";
        client.batch_execute(forget).await?;
        let broker = async_nats::jetstream::new(async_nats::connect(rig.nats.url()).await?);
        if broker.get_stream(ATTEMPTS).await.is_ok() {
            broker.delete_stream(ATTEMPTS).await?;
        }
        if case == Case::AttemptsDropped {
            let subjects = vec!["unused".to_owned()];
            broker.create_stream(Config { name: ATTEMPTS.to_owned(), subjects, ..Config::default() }).await?;
        }
        let options = rig.program_options(&["deliver"]);
        Ok(ProgramOptions {
            program: other_build().filter(|_| case == Case::OtherBuild).unwrap_or(options.program),
            env: vec![
                ("WALJET_DELIVER__CA".into(), self.certificate.authority().into()),
                ("WALJET_DELIVER__ALLOW_NETWORKS".into(), "127.0.0.0/8".into()),
            ],
            log: options.dir.join("deliver.log"),
            ..options
        })
    }
}

impl Runs {
    pub(super) fn rates(&self) -> impl Iterator<Item = (Case, Spread)> {
        self.0.iter().map(|(case, runs)| (*case, Spread::of(runs.iter().map(|run| run.rate))))
    }

    /// Prints the medians as Markdown. Each rate is compared with that of wrk in the same round.
    pub(super) fn print(&self) {
        let of_wrk = || self.0.iter().filter(|(case, _)| *case == Case::Wrk).flat_map(|(_, runs)| runs);
        println!(
            "\n| 1,000 targets, TLS, 100 ms | requests/s | least to most | × wrk | CPU µs: sender | NATS | PostgreSQL \
             | endpoint | peak MiB | handshakes for 100 requests | resumed |\n|{}",
            " --- |".repeat(11)
        );
        for ((case, Spread { median, least, most }), (_, runs)) in self.rates().zip(&self.0) {
            let of = |figure: &dyn Fn(&Run) -> f64| Spread::of(runs.iter().map(figure)).median;
            let [sender, nats, postgres, endpoint] = std::array::from_fn(|who| of(&|run| run.cpu[who]));
            println!(
                "| {} | {median:.0} | {least:.0} to {most:.0} | {:.2} | {sender:.1} | {nats:.1} | {postgres:.1} \
                 | {endpoint:.1} | {:.0} | {:.1} | {:.0} % |",
                case.name(),
                Spread::of(runs.iter().zip(of_wrk()).map(|(run, wrk)| run.rate / wrk.rate)).median,
                of(&|run| run.memory),
                of(&|run| run.handshakes),
                of(&|run| run.resumed * 100.0 / run.handshakes),
            );
        }
    }
}
