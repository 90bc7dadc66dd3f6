//! A team replaces its poller with the three commands of the manual, and goes back to it, while its service writes.

use std::time::Duration;

use anyhow::{Result, ensure};
use async_nats::jetstream::Context;
use async_nats::jetstream::stream::Config;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_postgres::Client;
use waljet_integration::{LIMIT, broker, messages_in, newest, sql_on, stream_config, until_true};
use waljet_testbed::{Program, ProgramOptions, Rig, connect};

use super::page::Page;

const TABLE: &str = "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), subject text NOT NULL,
    payload text NOT NULL, created_at timestamptz NOT NULL DEFAULT now(), published_at timestamptz)";

/// A loop of the team's service, which finishes its round when it is stopped.
struct Task {
    stop: watch::Sender<bool>,
    task: JoinHandle<Result<()>>,
}

impl Task {
    fn start<F: Future<Output = Result<()>> + Send + 'static>(work: impl FnOnce(watch::Receiver<bool>) -> F) -> Self {
        let (stop, is_stopped) = watch::channel(false);
        Self { stop, task: tokio::spawn(work(is_stopped)) }
    }

    async fn stop(&mut self) -> Result<()> {
        self.stop.send_replace(true);
        (&mut self.task).await?
    }
}

/// Writes the numbers from 0 on.
async fn write(client: Client, is_stopped: watch::Receiver<bool>) -> Result<()> {
    for number in (0_usize..).take_while(|_| !*is_stopped.borrow()) {
        let subject = ["orders.created", "payments.card.taken"][number % 2];
        client
            .execute("INSERT INTO outbox (subject, payload) VALUES ($1, $2)", &[&subject, &number.to_string()])
            .await?;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Ok(())
}

/// Like most pollers, it sends no `Nats-Msg-Id`. So the broker would store any row that is sent twice.
async fn poll(client: Client, broker: Context, is_stopped: watch::Receiver<bool>) -> Result<()> {
    while !*is_stopped.borrow() {
        let unsent = "SELECT subject, payload FROM outbox WHERE published_at IS NULL ORDER BY created_at";
        for row in client.query(unsent, &[]).await? {
            let (subject, payload): (String, String) = (row.get(0), row.get(1));
            broker.publish(subject, payload.clone().into()).await?.await?;
            client.execute("UPDATE outbox SET published_at = now() WHERE payload = $1", &[&payload]).await?;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn start_poller(rig: &Rig) -> Result<Task> {
    let (client, broker) = (connect(&rig.postgres.url()).await?, broker(rig).await?);
    Ok(Task::start(|is_stopped| poll(client, broker, is_stopped)))
}

/// Starts a line of the page in a shell that knows only the addresses.
fn enter(rig: &Rig, line: &str) -> Result<Program> {
    let (options, folder) = (rig.program_options(&[]), rig.config().with_file_name("team"));
    std::fs::create_dir_all(&folder)?;
    let script = format!(r#"waljet() {{ exec "$0" "$@"; }}; {line}"#);
    let args = vec!["-c".into(), script.into(), options.program.clone().into()];
    let env = [
        ("DATABASE_URL", rig.postgres.url()),
        ("NATS_URL", rig.nats.url()),
        ("WALJET_ADMIN__LISTEN", format!("127.0.0.1:{}", rig.admin_port())),
    ];
    let env = env.map(|(name, value)| (name.into(), value.into())).to_vec();
    Program::start(ProgramOptions { program: "sh".into(), args, env, dir: folder, ..options })
}

async fn more_rows(rig: &Rig, client: &Client) -> Result<()> {
    let rows: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.get(0);
    until_true(rig, &format!("SELECT count(*) >= {rows} + 20 FROM outbox")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn three_commands_replace_a_poller_and_the_way_back_sends_no_row_twice() -> Result<()> {
    let (rig, page) = (newest().await?, Page::read("docs/relay/migrate-from-a-poller.md")?);
    sql_on(&rig, TABLE).await?;
    let subjects = vec!["orders.>".to_owned(), "payments.>".to_owned()];
    let stream = Config { name: "SHOP".to_owned(), subjects, ..stream_config("") };
    broker(&rig).await?.create_stream(stream.clone()).await?;
    let (psql, service) = (connect(&rig.postgres.url()).await?, connect(&rig.postgres.url()).await?);
    let mut service = Task::start(|is_stopped| write(service, is_stopped));
    let (mut poller, mut relay) = (start_poller(&rig).await?, None);
    until_true(&rig, "SELECT count(published_at) >= 20 FROM outbox").await?;

    let detect = page.blocks("Generate the configuration")?.into_iter().take(1);
    for block in detect.chain(page.blocks("Switch\n")?).chain(page.blocks("Switch back")?) {
        for line in block.text.lines() {
            match line {
                "# stop the old poller" => {
                    poller.stop().await?;
                    more_rows(&rig, &psql).await?;
                }
                "-- start the old poller" => poller = start_poller(&rig).await?,
                "waljet run" => {
                    relay = Some(enter(&rig, line)?);
                    rig.ready().await?;
                    more_rows(&rig, &psql).await?;
                }
                "systemctl stop waljet" => _ = relay.take().unwrap().terminate(LIMIT)?,
                _ if line.starts_with("waljet ") => {
                    let mut command = enter(&rig, line)?;
                    ensure!(command.wait(LIMIT)?.success(), "{line}: {}", command.log());
                }
                _ => psql.batch_execute(line).await?,
            }
        }
    }
    more_rows(&rig, &psql).await?;
    service.stop().await?;
    until_true(&rig, "SELECT count(published_at) = count(*) FROM outbox").await?;

    let messages = messages_in(&rig, "SHOP").await?;
    let rows = psql.query("SELECT subject, payload FROM outbox ORDER BY created_at", &[]).await?;
    let committed: Vec<(&str, &[u8])> = rows.iter().map(|row| (row.get(0), row.get::<_, &str>(1).as_bytes())).collect();
    let stored: Vec<_> = messages.iter().map(|message| (message.subject.as_str(), &*message.payload)).collect();
    assert_eq!(stored, committed);
    let of_waljet = messages.iter().filter_map(|message| message.headers.as_ref()?.get("Waljet-Position"));
    assert!(of_waljet.count() >= 40);
    // NATS refuses this if the settings have changed.
    broker(&rig).await?.create_stream(stream).await?;
    Ok(())
}
