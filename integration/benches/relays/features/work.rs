//! Prepares each kind of work, times it, and checks its result.

use std::fs::File;
use std::io::{BufRead, BufReader};

use anyhow::{Result, ensure};
use tokio::time::Instant;
use waljet_integration::{broker, edit_stream};
use waljet_testbed::{SLOT, STREAM, http_send};

use super::site::{Measured, Shape, Site, TOKEN};

const AGGREGATES: u32 = 1000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    /// The relay starts, and publishes a backlog.
    Live,
    Backfill,
    LostStream,
    /// If the rows are published, a hundredth more are committed before the slot is lost.
    LostSlot {
        is_published: bool,
    },
    /// A tenth of the events are too large for the stream, and the others wait behind them.
    SetAside,
    Retry,
    /// Commands, of which the last one is timed.
    Replay(&'static [&'static str]),
    Tail,
    Retention,
    /// A command or a request, and a text that its response must contain. `{id}` is the id of the oldest event, and
    /// `{events}` their number.
    Ask(&'static str, &'static str),
    /// The same, after [`Self::SetAside`].
    AskAboutLetters(&'static str, &'static str),
    /// Statements that return the number of events. The last one is timed.
    Sql(&'static [&'static str]),
}

impl Work {
    pub(super) async fn measure(self, site: &mut Site) -> Result<Measured> {
        let events = site.events;
        let measured = match self {
            Self::Live => live(site).await?,
            Self::Backfill => {
                site.write(events, AGGREGATES, None).await?;
                site.command("init --backfill").await?
            }
            Self::LostStream => lost_stream(site).await?,
            Self::LostSlot { is_published } => lost_slot(site, is_published).await?,
            Self::SetAside => return set_aside(site).await,
            Self::Retry => {
                set_aside(site).await?;
                edit_stream(&site.rig.nats.url(), |config| config.max_message_size = -1).await?;
                let start = Instant::now();
                let measured = site.command("dead-letters retry --all --yes --wait 10m").await?;
                site.until(start, has_all).await?;
                Measured { seconds: start.elapsed().as_secs_f64(), ..measured }
            }
            Self::Replay([earlier @ .., last]) => {
                publish(site).await?;
                for line in earlier {
                    site.command(line).await?;
                }
                let measured = site.command(last).await?;
                return site.has_stored(earlier.len() + 2).await.map(|()| measured);
            }
            Self::Tail => {
                publish(site).await?;
                let measured = site.command(&format!("tail --json --last {events} --count {events}")).await?;
                let lines = BufReader::new(File::open(site.output())?).lines();
                let printed = lines.map_while(Result::ok).filter(|line| line.contains("filler")).count();
                ensure!(printed == events as usize, "it printed {printed} events");
                measured
            }
            Self::Retention => {
                publish(site).await?;
                site.rig.set("retention.keep", "0s")?;
                let measured = site.command("retention --yes").await?;
                ensure!(site.count("outbox").await? == 0, "rows are left");
                return Ok(measured);
            }
            Self::Ask(question, expected) => {
                publish(site).await?;
                ask(site, question, expected).await?
            }
            Self::AskAboutLetters(question, expected) => {
                set_aside(site).await?;
                return ask(site, question, expected).await;
            }
            Self::Sql(statements) => return sql(site, statements).await,
            Self::Replay([]) => anyhow::bail!("there is no replay"),
        };
        site.has_stored(1).await.map(|()| measured)
    }
}

async fn has_all(site: &Site) -> Result<bool> {
    Ok(site.rig.stored().await? >= site.events.into())
}

async fn live(site: &mut Site) -> Result<Measured> {
    site.init().await?;
    site.write(site.events, AGGREGATES, None).await?;
    site.relay_until(has_all).await
}

/// Leaves an idle relay that has published all events.
async fn publish(site: &mut Site) -> Result<()> {
    live(site).await?;
    site.rest().await
}

async fn lost_stream(site: &mut Site) -> Result<Measured> {
    publish(site).await?;
    site.stop_relay().await?;
    let broker = broker(&site.rig).await?;
    broker.delete_stream(STREAM).await?;
    site.declare_shared_stream().await?;
    let measured = site.command("repair --yes").await?;
    let consumers = broker.get_stream(STREAM).await?.cached_info().state.consumer_count;
    ensure!(site.shape != Shape::Consumers || consumers >= 1000, "only {consumers} consumers are restored");
    Ok(measured)
}

async fn lost_slot(site: &mut Site, is_published: bool) -> Result<Measured> {
    if is_published {
        publish(site).await?;
    } else {
        site.init().await?;
        site.rig.start_relay()?;
        site.rest().await?;
    }
    site.stop_relay().await?;
    site.write(if is_published { site.events.div_ceil(100) } else { site.events }, AGGREGATES, None).await?;
    site.client.execute("SELECT pg_drop_replication_slot($1)", &[&SLOT]).await?;
    site.command("repair --yes").await
}

async fn set_aside(site: &mut Site) -> Result<Measured> {
    site.rig.set_raw("dead_letter.max_events", "1000000")?;
    site.init().await?;
    edit_stream(&site.rig.nats.url(), |config| config.max_message_size = 2000).await?;
    let dead = site.events / 10;
    site.write(dead, dead, Some(2000)).await?;
    site.write(site.events - dead, dead, None).await?;
    let has_all = async |site: &Site| Ok(site.count("waljet.dead_letter").await? == u64::from(site.events));
    site.relay_until(has_all).await
}

async fn ask(site: &mut Site, question: &str, expected: &str) -> Result<Measured> {
    let oldest: String = site.client.query_one("SELECT id::text FROM outbox ORDER BY seq LIMIT 1", &[]).await?.get(0);
    let [question, expected] =
        [question, expected].map(|text| text.replace("{id}", &oldest).replace("{events}", &site.events.to_string()));
    let (measured, response) = if question.starts_with("GET ") {
        let (port, start) = (site.rig.admin_port(), Instant::now());
        let send = move || http_send(port, &question, &[("Authorization", &format!("Bearer {TOKEN}"))], "");
        let response = tokio::task::spawn_blocking(send).await??;
        let seconds = start.elapsed().as_secs_f64();
        ensure!(response.status == 200, "{response:?}");
        (Measured { seconds, memory: Some(site.memory_of_relay()?) }, response.body)
    } else {
        (site.command(&question).await?, std::fs::read_to_string(site.output())?)
    };
    ensure!(response.contains(&expected), "the response lacks {expected}:\n{response:.3000}");
    Ok(measured)
}

async fn sql(site: &Site, statements: &[&str]) -> Result<Measured> {
    let mut seconds = 0.0;
    for statement in statements {
        let (statement, start) = (statement.replace("{events}", &site.events.to_string()), Instant::now());
        let done: i64 = site.client.query_one(&statement, &[]).await?.try_get(0)?;
        seconds = start.elapsed().as_secs_f64();
        ensure!(done == i64::from(site.events), "{statement} returned {done}");
    }
    Ok(Measured { seconds, memory: None })
}
