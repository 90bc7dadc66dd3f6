//! The manual's commands for Docker, without Docker: local servers get the settings of `docker-compose.yml`, and the program gets its
//! commands and variables. The images themselves are not tested.

use anyhow::{Context, Result, bail, ensure};
use waljet_integration::{rig, settings};
use waljet_testbed::{Auth, Rig};

use super::page::{blocks, commands, read, section};
use super::terminal::{Terminal, interrupt, run_sql};

/// The lines of a service, without their indentation.
struct Service(Vec<String>);

impl Service {
    fn read(name: &str) -> Result<Self> {
        let file = read("docker-compose.yml")?;
        let (_, below) = file.split_once(&format!("\n  {name}:\n")).with_context(|| format!("no service {name}"))?;
        Ok(Self(below.lines().take_while(|line| line.starts_with("    ")).map(|line| line.trim().to_owned()).collect()))
    }

    fn value(&self, key: &str) -> Result<&str> {
        self.0.iter().find_map(|line| line.strip_prefix(key)?.strip_prefix(": ")).with_context(|| format!("no {key}"))
    }

    fn list(&self, key: &str) -> Result<Vec<String>> {
        Ok(serde_json::from_str(self.value(key)?)?)
    }
}

/// Starts servers with the defaults of the images and the settings of the services.
async fn servers() -> Result<Rig> {
    let postgres = Service::read("postgres")?;
    let (arguments, password) = (postgres.list("command")?, postgres.value("POSTGRES_PASSWORD")?);
    let jetstream = Service::read("nats")?.list("command")?.iter().any(|word| word == "--jetstream");
    rig(|options| {
        options.postgres.auth = Auth::Scram(password.to_owned());
        settings(options, &[("wal_level", "replica")]);
        settings(options, &arguments.iter().filter_map(|word| word.split_once('=')).collect::<Vec<_>>());
        options.nats.jetstream.take_if(|_| !jetstream);
    })
    .await
}

/// Returns a terminal that is like the container of a service: with its variables, and without a configuration file.
fn container(rig: &Rig, service: &Service) -> Result<Terminal> {
    std::fs::remove_file(rig.config())?;
    let mut terminal = Terminal::open(rig)?;
    for line in service.0.iter().filter(|line| line.starts_with("WALJET_")) {
        let variable = line
            .replacen(": ", "=", 1)
            .replace("@postgres:5432", &format!("@127.0.0.1:{}", rig.postgres.port()))
            .replace("//nats:4222", &format!("//127.0.0.1:{}", rig.nats.port()));
        terminal.run(&format!("export {variable}"))?;
    }
    Ok(terminal)
}

/// Replaces the path of the program in the image.
fn local(command: &str) -> Result<String> {
    let (path, arguments) = command.split_once(' ').context("no arguments")?;
    ensure!(read("Dockerfile")?.contains(&format!("ENTRYPOINT [{path:?}]")), "{path} is not the program of the image");
    Ok(format!("waljet {arguments}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_for_docker_print_the_first_event() -> Result<()> {
    let (rig, init, relay) = (servers().await?, Service::read("init")?, Service::read("relay")?);
    let anchor = relay.value("<<")?.replace('*', "&");
    ensure!(
        init.0.contains(&anchor) && relay.value("init").is_ok(),
        "the relay must inherit from init and wait for it"
    );
    let mut terminal = container(&rig, &init)?;
    let compose = format!("docker compose --profile {}", init.list("profiles")?.concat());
    let (mut running, mut printed) = (None, String::new());
    let page = section("docs/relay/quickstart.md", "With Docker Compose")?;
    for command in blocks(&page).into_iter().flat_map(|(_, code)| commands(code)) {
        if command == format!("{compose} up -d --build --wait relay") {
            terminal.run(&format!("waljet {}", init.list("command")?.join(" ")))?;
            running = Some(terminal.start_relay(&rig, &format!("waljet {}", relay.list("command")?.join(" "))).await?);
            terminal.run(&local(&relay.list("test")?[1..].join(" "))?)?;
        } else if let Some(quoted) = command.strip_prefix("docker compose exec postgres psql -U postgres -c ") {
            // The shell removes the quotes.
            run_sql(&rig.postgres.url(), &terminal.run(&format!("printf %s {quoted}"))?).await?;
        } else if let Some(inside) = command.strip_prefix(&format!("{compose} exec relay ")) {
            printed = terminal.run(&local(inside)?)?;
        } else {
            bail!("this test does not know the command {command}");
        }
    }
    ensure!(printed.contains("outbox.order.created") && printed.ends_with("{\"total\": 99.5}\n"), "{printed}");
    ensure!(rig.get("/").await?.status == 200, "there is no status page");

    // The limit that the pages recommend is no reason for a warning.
    let checks = terminal.run("waljet check")?;
    let limit = checks.lines().find(|line| line.contains("max_slot_wal_keep_size"));
    ensure!(limit.is_some_and(|line| line.starts_with("ok") && line.contains(" MB")), "{checks}");
    interrupt(&mut running.context("no relay was started")?)
}
