//! How often the commands log in, and how many connections they hold at once.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::io::copy;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use waljet_integration::{LIMIT, newest, run_cli, slot_free, sql_on, until_true};
use waljet_testbed::Rig;

const COMMANDS: [&str; 5] = ["init", "run", "check", "status", "serve"];

#[tokio::test(flavor = "multi_thread")]
async fn the_steps_of_a_command_do_not_each_log_in() -> Result<()> {
    // `serve` needs 20. On a busy machine, its periodic work may begin before the consumers do.
    Box::pin(stays_within([4, 5, 4, 2, 24], |count| count.logins)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_holds_no_more_connections_than_if_each_step_logged_in() -> Result<()> {
    Box::pin(stays_within([3, 3, 3, 2, 9], |count| count.peak)).await
}

/// On a busy machine, a request behind a slow one is meant to open another connection. So the best run counts.
async fn stays_within(most: [usize; 5], of: fn(Count) -> usize) -> Result<()> {
    let mut least = [usize::MAX; 5];
    for _ in 0..3 {
        let found = Box::pin(measure()).await?.map(of);
        least = std::array::from_fn(|index| least[index].min(found[index]));
        if least.iter().zip(&most).all(|(least, most)| least <= most) {
            return Ok(());
        }
    }
    bail!("{COMMANDS:?}: expected at most {most:?}, found {least:?}")
}

/// Runs each of the [`COMMANDS`]. The last one is the first start with its database, and gets two consumers.
async fn measure() -> Result<[Count; 5]> {
    let command = async |rig: &mut Rig, name: &str| {
        let counter = Counter::start(rig).await?;
        let output = run_cli(rig, &[name]).await?;
        ensure!(counter.read().logins > 0 && !output.err.contains("panicked"), "{name}: {}", output.err);
        // On a busy machine, the status may report a slow answer.
        ensure!(output.code == 0 || name == "status", "{name}: {}{}", output.out, output.err);
        Ok(counter.read())
    };
    let mut rig = newest().await?;
    let init = command(&mut rig, "init").await?;
    // Soon after its first start, a relay logs in to draw the boundary of its journal. That is no part of a start.
    rig.set("postgres.url", &rig.postgres.url())?;
    rig.start_relay()?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.journal WHERE boundary IS NOT NULL)").await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    let of_relay = Counter::start(&mut rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    let run = of_relay.read();
    let (check, status) = (command(&mut rig, "check").await?, command(&mut rig, "status").await?);

    rig = newest().await?;
    let of_serve = Counter::start(&mut rig).await?;
    rig.start_relay_with(&["serve"])?;
    rig.ready().await?;
    sql_on(&rig, "SELECT waljet.add_consumer('mail', '{*}'), waljet.add_consumer('billing', '{*}')").await?;
    until_true(&rig, "(SELECT count(backend) = 2 FROM waljet.consumer_position)").await?;
    let counts = [init, run, check, status, of_serve.read()];
    println!("{COMMANDS:?}: {counts:?}");
    Ok(counts)
}

#[derive(Clone, Copy, Debug, Default)]
struct Count {
    logins: usize,
    open: usize,
    peak: usize,
}

/// A proxy that counts connections, including those for replication.
struct Counter {
    count: Arc<Mutex<Count>>,
    _task: JoinSet<()>,
}

impl Counter {
    /// Lets the next processes of the rig connect through it.
    async fn start(rig: &mut Rig) -> Result<Self> {
        let (listener, server) = (TcpListener::bind("127.0.0.1:0").await?, rig.postgres.port());
        rig.set("postgres.url", &rig.postgres.url_at(listener.local_addr()?.port()))?;
        let (count, mut task) = (Arc::<Mutex<Count>>::default(), JoinSet::new());
        let shared = Arc::clone(&count);
        task.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                connections.spawn(forward(client, server, Arc::clone(&shared)));
            }
        });
        Ok(Self { count, _task: task })
    }

    fn read(&self) -> Count {
        *self.count.lock().unwrap()
    }
}

async fn forward(mut client: TcpStream, port: u16, count: Arc<Mutex<Count>>) -> Result<()> {
    // The end of the last connection may arrive just after the next one, but before its login.
    client.readable().await?;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true).and(server.set_nodelay(true))?;
    {
        let mut count = count.lock().unwrap();
        *count = Count { logins: count.logins + 1, open: count.open + 1, peak: count.peak.max(count.open + 1) };
    }
    let ((mut from_client, mut to_client), (mut from_server, mut to_server)) = (client.split(), server.split());
    tokio::select! {
        _ = copy(&mut from_client, &mut to_server) => {}
        _ = copy(&mut from_server, &mut to_client) => {}
    }
    count.lock().unwrap().open -= 1;
    Ok(())
}
