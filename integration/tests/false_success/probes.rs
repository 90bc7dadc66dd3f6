//! What every probe of a second relay says in each state: the routes, `status --probe`, and the reports to systemd.

use std::os::unix::net::UnixDatagram;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, rig, run_cli, run_cli_with, sql_on};
use waljet_testbed::{PortLease, Program, Proxy, Rig, STREAM, http_get, http_send, wait_for};

use self::Expected::{Exited, NotReady, Publishing, StandingBy};
use crate::postgres::start_another;

const TOKEN: &str = "a-token-that-is-long-enough-for-the-admin-endpoint";

/// The state of a relay, with a part of the reason that it gives.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Publishing,
    StandingBy(&'static str),
    NotReady(&'static str),
    Exited(&'static str),
}

/// The variables with which a relay starts beside the active one, and the state that it reaches.
type Start<'a> = (&'a [(&'a str, &'a str)], Expected);

/// What happens to a standby that has passed its checks.
#[derive(Clone, Copy, Debug)]
enum Change {
    NatsUnreachable,
    PostgresUnreachable,
    BothReachable,
    NatsPassword(&'static str),
    Sql(&'static str),
    Action(&'static str),
    ActiveRelayStops,
}

fn nats_users(password_of_standby: &str) -> String {
    format!(
        r#"authorization {{ users: [
            {{ user: relay, password: secret }}
            {{ user: standby, password: {password_of_standby} }}
            {{ user: muted, password: secret, permissions: {{ publish: {{ deny: ["outbox.>"] }} }} }}
        ] }}"#
    )
}

/// An active relay, and proxies that can cut only a second relay off from the servers.
struct Deployment {
    rig: Rig,
    postgres: Proxy,
    nats: Proxy,
    closed_port: PortLease,
}

struct SecondRelay {
    program: Program,
    admin: PortLease,
    systemd: UnixDatagram,
}

impl Deployment {
    async fn start(polls: bool) -> Result<Self> {
        let mut rig = rig(|options| {
            options.polls = polls;
            options.nats.extra = nats_users("secret");
            options.postgres.hba = vec!["host all standby 127.0.0.1/32 scram-sha-256".to_owned()];
        })
        .await?;
        for (key, value) in [
            ("nats.user", "relay"),
            ("nats.password", "secret"),
            ("admin.token", TOKEN),
            ("dispatch.listen", "off"),
            ("deliver.listen", "off"),
        ] {
            rig.set(key, value)?;
        }
        sql_on(&rig, "CREATE ROLE standby LOGIN REPLICATION PASSWORD 'secret'").await?;
        let init = run_cli(&rig, &["init", "--grant-to", "standby"]).await?;
        ensure!(init.code == 0, "{}", init.err);
        rig.start_relay()?;
        rig.ready().await?;
        let (postgres, nats) = (Proxy::start(rig.postgres.port())?, Proxy::start(rig.nats.port())?);
        Ok(Self { rig, postgres, nats, closed_port: PortLease::take()? })
    }

    fn second_relay(&self, overrides: &[(&str, &str)]) -> Result<SecondRelay> {
        let socket = self.rig.config().with_file_name(format!("{:04x}", fastrand::u32(..)));
        let systemd = UnixDatagram::bind(&socket)?;
        systemd.set_nonblocking(true)?;
        let postgres = format!("postgres://standby@127.0.0.1:{}/postgres", self.postgres.port());
        let (nats, socket) = (self.rig.nats.url_at(self.nats.port()), socket.display().to_string());
        let usual = [
            ("WALJET_POSTGRES__URL", postgres.as_str()),
            ("WALJET_POSTGRES__PASSWORD", "secret"),
            ("WALJET_NATS__URL", &nats),
            ("WALJET_NATS__USER", "standby"),
            ("NOTIFY_SOCKET", &socket),
            ("WATCHDOG_USEC", "400000"),
        ];
        let (program, admin) = start_another(&self.rig, &[&usual[..], overrides].concat())?;
        Ok(SecondRelay { program, admin, systemd })
    }

    async fn apply(&mut self, change: Change, second: &SecondRelay) -> Result<()> {
        let cut_off = |proxy: &Proxy| proxy.set_upstream(self.closed_port.port()).and(proxy.reset_connections());
        match change {
            Change::NatsUnreachable => {
                cut_off(&self.nats)?;
                let before = self.nats.accepted();
                wait_for("the next login to NATS", LIMIT, async || self.nats.accepted() > before).await
            }
            Change::PostgresUnreachable => cut_off(&self.postgres),
            Change::BothReachable => {
                self.postgres.set_upstream(self.rig.postgres.port())?;
                self.nats.set_upstream(self.rig.nats.port())
            }
            Change::NatsPassword(password) => self.rig.nats.reload(&nats_users(password)).await,
            Change::Sql(sql) => sql_on(&self.rig, sql).await,
            Change::Action(action) => {
                let bearer = format!("Bearer {TOKEN}");
                let headers = [("Authorization", bearer.as_str()), ("Content-Type", "application/json")];
                let request = format!("POST /actions/{action}");
                let response = http_send(second.admin.port(), &request, &headers, r#"{"by": "a test"}"#)?;
                ensure!(response.status == 200, "{}", response.body);
                Ok(())
            }
            Change::ActiveRelayStops => self.rig.relay()?.terminate(LIMIT).map(drop),
        }
    }

    /// Waits until all probes show the expected state.
    async fn expect(&self, second: &mut SecondRelay, expected: Expected) -> Result<()> {
        let (is_live, is_ready, can_take_over, reason) = match expected {
            Publishing => (true, true, true, "events flow"),
            StandingBy(reason) => (true, false, true, reason),
            NotReady(reason) => (true, false, false, reason),
            Exited(reason) => (false, false, false, reason),
        };
        if !is_live {
            ensure!(!second.program.wait(LIMIT)?.success() && second.program.log().contains(reason));
        }
        let (port, mut report) = (second.admin.port(), String::new());
        let listen = format!("127.0.0.1:{port}");
        let probes = [
            ("live", "/livez", is_live),
            ("container", "/livez", is_live),
            ("ready", "/readyz", is_ready),
            ("standby", "/readyz?standby=ok", can_take_over),
        ];
        let all_agree = async || {
            let mut buffer = [0; 4096];
            while let Ok(length) = second.systemd.recv(&mut buffer) {
                report = String::from_utf8_lossy(&buffer[..length]).into_owned();
            }
            ensure!(!is_live || report.contains(reason), "systemd has got {report:?}");
            for (probe, path, succeeds) in probes {
                let status = http_get(port, path).ok().map(|response| response.status);
                ensure!(status == is_live.then_some(if succeeds { 200 } else { 503 }), "{path}: {status:?}");
                let env = [("WALJET_ADMIN__LISTEN", listen.as_str())];
                let output = run_cli_with(&self.rig, &env, &["status", "--probe", probe]).await?;
                ensure!(output.code == if succeeds { 0 } else { 3 }, "{probe}: {}{}", output.out, output.err);
            }
            anyhow::Ok(true)
        };
        wait_for("the probes to show the state", LIMIT, all_agree).await
    }
}

async fn check_all_states(polls: bool) -> Result<()> {
    let mut deployment = Deployment::start(polls).await?;
    let closed = format!("nats://127.0.0.1:{}", deployment.closed_port.port());
    let other_subject = ("WALJET_ROUTE__SUBJECT", "other.event");
    let starts: [Start<'_>; 7] = [
        (&[("WALJET_NATS__PASSWORD", "wrong")], NotReady("[nats-authentication]")),
        (&[("WALJET_NATS__URL", &closed)], NotReady("[nats-unreachable]")),
        (&[("WALJET_NATS__USER", "muted")], NotReady("[nats-permission]")),
        (&[other_subject], Exited("[stream-subjects]")),
        (&[other_subject, ("WALJET_NATS__STREAM", "OTHER")], NotReady("[stream-missing]")),
        (&[("WALJET_POSTGRES__PASSWORD", "wrong")], Exited("[postgres-authentication]")),
        (&[("WALJET_OUTBOX__COLUMNS__PAYLOAD", "body")], Exited("[column-missing]")),
    ];
    for (overrides, expected) in starts {
        let mut second = deployment.second_relay(overrides)?;
        let shown = deployment.expect(&mut second, expected).await;
        shown.with_context(|| format!("{overrides:?}: expected {expected:?}\n{}", second.program.log()))?;
    }

    let waiting = StandingBy("[slot-active]");
    // A relay that polls has no replication login, but keeps its SQL session after the role has lost its login.
    let (revoke, rejected) = if polls {
        ("ALTER ROLE standby NOLOGIN", "[postgres-authentication]")
    } else {
        ("ALTER ROLE standby NOREPLICATION", "[postgres-privilege]")
    };
    let changes = [
        (Change::BothReachable, waiting),
        (Change::NatsUnreachable, waiting),
        (Change::PostgresUnreachable, StandingBy("[postgres-")),
        (Change::BothReachable, waiting),
        (Change::NatsPassword("rotated"), NotReady("[nats-authentication]")),
        (Change::NatsPassword("secret"), waiting),
        (Change::Sql(revoke), NotReady(rejected)),
        (Change::Sql("ALTER ROLE standby LOGIN REPLICATION"), waiting),
        (Change::Action("pause"), NotReady("paused by")),
        (Change::Action("resume"), waiting),
        (Change::ActiveRelayStops, Publishing),
        (Change::PostgresUnreachable, NotReady("[postgres-")),
    ];
    let mut second = deployment.second_relay(&[])?;
    for (change, expected) in changes {
        if matches!(change, Change::ActiveRelayStops) {
            let log = second.program.log();
            ensure!(!log.contains("source lost"), "a standby has no source to lose:\n{log}");
        }
        deployment.apply(change, &second).await?;
        let shown = deployment.expect(&mut second, expected).await;
        shown.with_context(|| format!("{change:?}: expected {expected:?}\n{}", second.program.log()))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_with_a_slot_is_ready_only_if_it_could_take_over() -> Result<()> {
    check_all_states(false).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_polls_is_ready_only_if_it_could_take_over() -> Result<()> {
    check_all_states(true).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_notices_the_loss_of_a_permission_or_of_the_stream() -> Result<()> {
    let deployment = Deployment::start(false).await?;
    let (rig, mut second) = (&deployment.rig, deployment.second_relay(&[])?);
    deployment.expect(&mut second, StandingBy("[slot-active]")).await?;
    let denied = r#"secret, permissions: { publish: { deny: ["outbox.>"] } }"#;
    rig.nats.reload(&nats_users(denied)).await?;
    deployment.expect(&mut second, NotReady("[nats-permission]")).await?;
    rig.nats.reload(&nats_users("secret")).await?;
    deployment.expect(&mut second, StandingBy("[slot-active]")).await?;

    // The active relay keeps its slot while it waits for the stream.
    let client = async_nats::ConnectOptions::with_user_and_password("relay".into(), "secret".into());
    async_nats::jetstream::new(client.connect(deployment.rig.nats.url()).await?).delete_stream(STREAM).await?;
    deployment.expect(&mut second, NotReady("[stream-missing]")).await
}
