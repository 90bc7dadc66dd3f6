//! The messages of `init` and `run` lead from fresh servers to the first event.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use waljet_integration::{CliOutput, fails, rig, run_cli, run_cli_with, settings};
use waljet_testbed::{Auth, Pair, Rig, connect};

/// The password of the superuser.
const ADMIN: &str = "top secret";

/// PostgreSQL 17, which beginners have from their distribution, or the newest that is there.
fn usual() -> Result<Pair> {
    let seventeen = Path::new("/usr/lib/postgresql/17/bin");
    let is_installed = seventeen.join("initdb").is_file();
    let postgres = if is_installed { seventeen.to_owned() } else { waljet_integration::postgres_before_19()? };
    Ok(Pair { postgres, ..Pair::newest()? })
}

/// Returns the hints that a command printed.
fn hints(printed: &CliOutput) -> Vec<String> {
    let lines = printed.out.lines().chain(printed.err.lines());
    lines.filter_map(|line| line.trim_start().strip_prefix("hint: ")).map(str::to_owned).collect()
}

/// Returns the command that `check` names as the next one.
fn next(printed: &CliOutput) -> &str {
    printed.out.lines().last().and_then(|line| line.split_once("; next: ")).map_or("", |(_, next)| next)
}

/// Runs a command from a hint: variables, the program's name and arguments, with the real password filled in.
async fn typed(rig: &Rig, hint: &str) -> Result<CliOutput> {
    let (before, after) = hint.split_once("waljet init").context("there is no command in the hint")?;
    let (name, value) =
        before.rsplit(' ').nth(1).and_then(|word| word.split_once('=')).context("there is no variable")?;
    let value = value.trim_matches('\'').replace("PASSWORD", "top%20secret");
    let args: Vec<&str> = after.split(';').next().unwrap_or_default().split_whitespace().collect();
    run_cli_with(rig, &[(name, value.as_str())], &[&["init"], args.as_slice()].concat()).await
}

/// A user who knows SQL and a little NATS types what the messages say, and nothing else.
#[tokio::test(flavor = "multi_thread")]
async fn a_beginner_gets_from_fresh_servers_to_the_first_event_by_what_the_messages_say() -> Result<()> {
    let pair = usual()?;
    let mut rig = rig(|options| {
        options.postgres.bin = pair.postgres;
        options.postgres.auth = Auth::Scram(ADMIN.to_owned());
        settings(options, &[("wal_level", "replica")]);
        options.nats.jetstream = None;
    })
    .await?;
    let admin_url = rig.postgres.url().replace(ADMIN, "top%20secret");
    let admin = connect(&admin_url).await?;
    admin.batch_execute("CREATE ROLE waljet LOGIN PASSWORD 'hush'").await?;
    // This is the default since PostgreSQL 15. With 14, every role could create the outbox.
    admin.batch_execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC").await?;
    rig.set("postgres.url", &admin_url.replace("postgres:top%20secret@", "waljet:hush@"))?;

    // Whichever command comes first, it changes nothing unless it can do everything.
    let refused = run_cli(&rig, &["init"]).await?;
    ensure!(refused.code == 1 && refused.err.starts_with("nothing was created"), "{}", refused.err);
    for code in ["[postgres-wal-level]", "[jetstream-unavailable]", "[postgres-privilege]"] {
        ensure!(refused.err.contains(code), "{code} is missing in\n{}", refused.err);
    }

    let first = run_cli(&rig, &["check"]).await?;
    println!("{}", first.out);
    ensure!(first.code == 3 && next(&first) == "do what the hints say, then type: waljet check", "{}", first.out);
    for hint in hints(&first) {
        match hint.split(';').next() {
            Some(sql) if sql.starts_with("ALTER SYSTEM SET wal_level") || sql.starts_with("ALTER ROLE") => {
                admin.batch_execute(sql).await.with_context(|| hint.clone())?;
            }
            _ if hint.contains("jetstream {}") && hint.contains("nats-server -js") => {
                rig.nats.reload(&format!("jetstream {{ store_dir: {:?} }}", rig.nats.store_dir())).await?;
            }
            _ => {}
        }
    }
    drop(admin);
    rig.postgres.restart().await?;

    let second = run_cli(&rig, &["check"]).await?;
    println!("{}", second.out);
    ensure!(second.code == 3 && next(&second) == "waljet init", "{}", second.out);
    let denied = fails(&rig, &["init"], 1, "postgres-privilege").await?.says(&["table public.outbox"]);
    let created = typed(&rig, &denied.hint).await?;
    println!("{}{}", created.out, created.err);
    ensure!(created.code == 0 && created.err.ends_with("next, as role \"waljet\": waljet check\n"), "{}", created.err);
    ensure!(created.out.contains("granted  SELECT on table public.outbox to waljet"), "{}", created.out);

    let third = run_cli(&rig, &["check"]).await?;
    ensure!(third.code == 0 && next(&third) == "waljet run", "{}", third.out);
    rig.start_relay()?;
    rig.ready().await?;

    // A service with a role of its own.
    let as_admin = [("WALJET_POSTGRES__URL", admin_url.as_str())];
    let producer = ["init", "--producer", "app"];
    let missing = run_cli_with(&rig, &as_admin, &producer).await?;
    let create =
        hints(&missing).into_iter().find(|hint| hint.starts_with("CREATE ROLE \"app\"")).context(missing.err)?;
    connect(&admin_url).await?.batch_execute(&create).await?;
    let granted = run_cli_with(&rig, &as_admin, &producer).await?;
    ensure!(
        granted.code == 0 && granted.out.contains("granted  INSERT on table public.outbox to app"),
        "{}",
        granted.out
    );
    let service = connect(&admin_url.replace("postgres:top%20secret@", "app:choose%20one@")).await?;
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
               VALUES ('order', '42', 'created', '{\"total\": 99.5}') RETURNING id::text";
    let id: String = service.query_one(sql, &[]).await?.try_get(0)?;

    let tail = run_cli(&rig, &["tail", "--count", "1"]).await?;
    println!("{}", tail.out);
    ensure!(
        tail.out == format!("outbox.order.created  aggregate=order/42  id={id}  {{\"total\": 99.5}}\n"),
        "{}",
        tail.out
    );
    let fourth = run_cli(&rig, &["check"]).await?;
    ensure!(fourth.code == 0 && next(&fourth) == "waljet status", "{}", fourth.out);
    Ok(())
}
