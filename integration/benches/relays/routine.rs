//! `./bench --routine`: how long the events of an unchanged table wait during each kind of routine work.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use waljet_integration::routine::{Site, Sizes, Step, Variant};
use waljet_testbed::Pair;

use crate::contestant::Contestant;
use crate::{is_asked, shrink};

const USAGE: &str = "\
usage: ./bench --routine [--slot | --polling] [--own-table] [--rounds N] [--shrink N] [--only PART]...

  --slot       only a relay that reads a slot
  --polling    only a relay that polls
  --own-table  only a slot, and tables without the columns seq and xid
  --rounds N   how often each step is taken; 1
  --shrink N   divides the size of the stream and of the larger steps
  --only PART  only steps with this in their names; may be given several times";

/// The numbers of messages in the stream.
const STREAM_SIZES: [u32; 2] = [200_000, 2_000_000];

/// The events of each transaction that fills the stream.
const FILL_TRANSACTION: u32 = 10_000;

/// The tenants take 40 s to sign up.
const SIZES: Sizes = Sizes { import: 5000, tenants: 200, transaction_millis: 5000 };

struct Options {
    rounds: usize,
    divisor: u32,
    only: Vec<String>,
}

/// The longest delay during each step.
type Delays = Vec<(Step, Duration)>;

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (slot, polling) = (Variant::default(), Variant { polls: true, ..Variant::default() });
    let (mut variants, mut options) = (vec![slot, polling], Options { rounds: 1, divisor: 1, only: Vec::new() });
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
        match arg.as_str() {
            "--bench" => {}
            "--slot" => variants = vec![slot],
            "--polling" => variants = vec![polling],
            "--own-table" => variants = vec![Variant { has_own_table: true, ..slot }],
            "--rounds" => options.rounds = value()?.parse().context("--rounds wants a number")?,
            "--shrink" => options.divisor = shrink(&value()?)?,
            "--only" => options.only.push(value()?),
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is no option\n{USAGE}"),
        }
    }
    let mut columns = Vec::new();
    for variant in variants {
        for messages in STREAM_SIZES.map(|messages| messages / options.divisor) {
            let title = format!("{}, {messages}", if variant.polls { "polling" } else { "slot" });
            let delays = Box::pin(measure(&title, variant, messages, &options)).await;
            columns.push((title, delays?));
        }
    }
    print_table(&columns);
    Ok(())
}

async fn measure(title: &str, variant: Variant, messages: u32, options: &Options) -> Result<Delays> {
    let mut site = Site::start(Contestant::DEFAULT.rig_options(&Pair::newest()?)?, variant, 1).await?;
    site.raise_load();
    site.sizes = Sizes {
        import: SIZES.import.div_ceil(options.divisor),
        tenants: SIZES.tenants.div_ceil(options.divisor),
        transaction_millis: SIZES.transaction_millis / u64::from(options.divisor),
    };
    eprintln!("{title}: filling the stream");
    for written in (0..messages).step_by(FILL_TRANSACTION as usize) {
        site.fill(FILL_TRANSACTION.min(messages - written)).await?;
    }
    site.settle().await.with_context(|| site.log())?;
    site.sql("VACUUM ANALYZE").await?;
    site.sql("CHECKPOINT").await?;

    // The burst comes last, so the other steps have few tables in the first round.
    let mut steps = Step::all(variant);
    steps.retain(|step| is_asked(&options.only, &format!("{step:?}")));
    let mut delays = Vec::new();
    for step in steps.repeat(options.rounds) {
        site.settle().await?;
        let _between_steps = site.ledger.take_longest_delay();
        Box::pin(site.take(step, true)).await.with_context(|| site.log())?;
        let delay = site.ledger.take_longest_delay();
        eprintln!("{title}: {step:?}, {:.2} s", delay.as_secs_f64());
        site.findings.drain(..).for_each(|finding| eprintln!("  {finding}"));
        delays.push((step, delay));
    }
    Ok(delays)
}

fn print_table(columns: &[(String, Delays)]) {
    println!(
        "The longest delay of an unchanged table's event in seconds, by the source and the messages in the stream"
    );
    println!("{:28}{}", "", columns.iter().map(|(title, _)| format!("{title:>18}")).collect::<String>());
    for step in Step::all(Variant::default()) {
        let longest = |delays: &Delays| delays.iter().filter(|(one, _)| *one == step).map(|(_, delay)| *delay).max();
        let row: Vec<Option<Duration>> = columns.iter().map(|(_, delays)| longest(delays)).collect();
        if row.iter().any(Option::is_some) {
            let cell = |delay: &Option<Duration>| match delay {
                Some(delay) => format!("{:18.2}", delay.as_secs_f64()),
                None => format!("{:>18}", "-"),
            };
            let name = format!("{step:?}{}", if step.stops_the_relay() { " *" } else { "" });
            println!("{name:28}{}", row.iter().map(cell).collect::<String>());
        }
    }
    println!("* includes the time in which no relay runs");
}
