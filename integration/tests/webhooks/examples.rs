//! The pages and the example receivers, as they are.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use waljet_integration::{newest, options};
use waljet_testbed::{Pair, PortLease, Program, ProgramOptions, Reply, Rig, http_send};

use super::world::{World, is_signed};
use crate::pages::{Terminal, blocks, commands, read, run_sql, section};

const DEVELOPER: &str = "docs/webhooks/guide.md";
const OPERATOR: &str = "docs/webhooks/operations.md";

#[tokio::test(flavor = "multi_thread")]
async fn the_setup_of_the_page_starts_a_deliverer_beside_an_existing_relay() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("deliver.listen", "off")?;
    rig.up().await?;
    let (mut terminal, mut steps) = (Terminal::open(&rig)?, commands(blocks(&section(OPERATOR, "Set up")?)[0].1));
    let last = steps.pop().context("a command")?;
    steps.iter().try_for_each(|step| terminal.run(step).map(drop))?;
    crate::pages::prints(&terminal.start(&last)?, "\"delivering\"").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pages_work_with_the_documented_privileges_and_the_reference_library_accepts_the_first_example()
-> Result<()> {
    let privileges = section(OPERATOR, "Privileges")?;
    let mut options = options(&Pair::newest()?)?;
    options.nats.extra = format!(
        "no_auth_user: all\nauthorization {{ users: [{{ user: all, password: x }}, {{ user: deliverer, password: x, permissions: {{ {} }} }}] }}",
        blocks(&privileges)[1].1
    );
    let mut world = World::on(Rig::start(options).await?, &[], &[]).await?;
    world.stop()?;
    waljet_integration::broker(&world.rig).await?.delete_stream("WALJET_ATTEMPTS").await.ok();
    world.sql("CREATE ROLE deliverer LOGIN; CREATE ROLE shop LOGIN; GRANT INSERT ON outbox TO shop").await?;
    let mut terminal = Terminal::open(&world.rig)?;
    terminal.run(blocks(&privileges)[0].1)?;
    let [deliverer, shop] =
        ["deliverer", "shop"].map(|role| format!("postgres://{role}@127.0.0.1:{}/postgres", world.rig.postgres.port()));
    for (key, value) in [("postgres.url", &*deliverer), ("nats.user", "deliverer"), ("nats.password", "x")] {
        world.rig.set(key, value)?;
    }
    world.deliverer.start_again()?;
    world.is_owner(&world.deliverer).await?;
    world.configure(&world.receiver.url("own"), "order = 'none'").await?;
    world.reply_first([Reply::Status(410)]);
    world.commit("own", 1..=1, "n").await?;
    world.has("own", "state = 'paused'").await?;
    ensure!(run_sql(&deliverer, "UPDATE waljet.target SET url = url").await.is_err());

    let pages = read(DEVELOPER)?.replace("https://acme.example/hooks", &world.receiver.url("acme"))
        + &section(OPERATOR, "The master key")?
        + &section(OPERATOR, "Dead letters")?;
    let blocks = blocks(&pages);
    world.sql("DELETE FROM waljet.public_event_type").await?;
    for (_, code) in &blocks[..2] {
        run_sql(&shop, code).await?;
    }
    world.attempts("acme", 1).await?;
    let request = &world.requests("acme")[0];
    ensure!(is_signed(request, &world.waljet("targets secret acme").await?)?);
    ensure!(
        request.body.starts_with(br#"{"type":"order.created","timestamp":"2"#)
            && request.body.ends_with(br#"Z","data":{"total": 99.5}}"#)
    );
    world.until("(SELECT state = 'delivered' AND event_type = 'order.created' FROM waljet.target_delivery WHERE target = 'acme')").await?;
    for (language, code) in &blocks[2..] {
        match *language {
            "sql" => run_sql(&shop, code).await?,
            "sh" => commands(code).iter().try_for_each(|command| terminal.run(command).map(drop))?,
            _ => {}
        }
    }
    world.applied().await?;
    ensure!(!world.rig.nats.log().contains("Violation"), "{}", world.rig.nats.log());
    Ok(())
}

/// Starts a program of `examples/webhooks` that listens at this port.
pub(super) fn example(world: &World, args: [&str; 2], port: u16, settings: &[(&str, &str)]) -> Result<Program> {
    let (port, database) = (port.to_string(), world.rig.postgres.port().to_string());
    let env = [("PORT", &*port), ("PGHOST", "127.0.0.1"), ("PGPORT", &database), ("PGUSER", "postgres")];
    Program::start(ProgramOptions {
        program: Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/consumers/run"),
        args: args.map(Into::into).into(),
        env: env.iter().chain(settings).map(|(name, value)| (name.into(), value.into())).collect(),
        log: world.rig.log_path().with_file_name("example.log"),
        ..world.rig.program_options(&[])
    })
}

async fn receiver(language: &str) -> Result<()> {
    let (world, port) = (World::start(&[], &[]).await?, PortLease::take()?);
    world.sql(blocks(&read("examples/webhooks/README.md")?)[0].1).await?;
    world.add("a", &format!("http://127.0.0.1:{}/", port.port())).await?;
    let secret = world.waljet("targets secret a").await?;
    let receiver = example(&world, [language, "receiver"], port.port(), &[("WEBHOOK_SECRET", &secret)])?;
    world.commit("a", 1..=20, "n % 3").await?;
    world.delivered("a", 20).await.with_context(|| receiver.log())?;
    world.waljet("targets secret a --rotate").await?;
    world.waljet("targets resend a --since 1h").await?;
    world.delivered("a", 40).await?;
    world.waljet("targets test a").await?;
    world.until("(SELECT count(*) = 20 AND count(DISTINCT data) = 20 FROM received_order)").await?;

    world.waljet("targets secret a --rotate").await?;
    ensure!(world.ends_with(1, "targets test a").await?.1.contains("status 401"));
    ensure!(http_send(port.port(), "POST /", &[], "{}")?.status == 401);
    Ok(())
}

#[ignore = "needs Python"]
#[tokio::test(flavor = "multi_thread")]
async fn python_receiver_verifies_and_processes_each_event_once() -> Result<()> {
    receiver("python").await
}

mod long {
    use super::*;

    #[ignore = "needs Node"]
    #[tokio::test(flavor = "multi_thread")]
    async fn node_receiver_verifies_and_processes_each_event_once() -> Result<()> {
        receiver("node").await
    }
}
