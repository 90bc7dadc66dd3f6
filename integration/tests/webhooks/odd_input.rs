//! Targets with odd names and long texts, and connections to the admin endpoints that never ask anything.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use waljet_integration::LIMIT;

use super::world::World;

#[tokio::test(flavor = "multi_thread")]
async fn a_printed_command_works_for_any_name_and_the_log_shows_it_harmlessly() -> Result<()> {
    let mut world = World::start(&[], &[]).await?;
    let name = "-it''s $HOME \u{202e}";
    world.reply(|_| waljet_testbed::Reply::Status(410));
    let url = world.receiver.url("odd");
    for (format, tenant) in [("json", "a"), ("text", "b")] {
        world.stop()?;
        world.deliverer = world.rig.deliverer(&[("WALJET_LOG__FORMAT", format)], &[])?;
        let sql =
            format!("INSERT INTO waljet.target (name, url, tenant_id) VALUES ('{name}{tenant}', '{url}', '{tenant}')");
        world.sql(&sql).await?;
        world.is_owner(&world.deliverer).await?;
        world.applied().await?;
        world.commit(tenant, 1..=1, "1").await?;
        world.logs(if format == "json" { "$HOME \\u202ea" } else { "$HOME \\u{202e}b" }).await?;
    }
    ensure!(!world.deliverer.log().contains('\u{202e}'), "{}", world.deliverer.log());

    let name = name.replace("''", "'") + "a";
    let run = |command: &str| {
        let script = format!("waljet() {{ \"$0\" --config \"$FILE\" \"$@\"; }}; {command}");
        let mut shell = Command::new("sh");
        shell.env_clear().env("FILE", world.rig.config()).env("NAME", &name).args(["-c", &script]);
        anyhow::Ok(shell.arg(waljet_integration::program()?).output()?)
    };
    let paused = String::from_utf8(run("waljet targets pause -- \"$NAME\"")?.stderr)?;
    let command = paused.lines().find_map(|line| line.strip_prefix("its events wait until you run: "));
    let resumed = run(command.with_context(|| paused.clone())?)?;
    ensure!(resumed.status.success() && resumed.stdout.starts_with(b"resumed"), "{paused}: {resumed:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_make_room_for_a_probe_of_the_relay_and_the_deliverer() -> Result<()> {
    let world = World::start(&[], &[]).await?;
    for port in [world.rig.admin_port(), world.admin.port()] {
        let connect = || TcpStream::connect(("127.0.0.1", port));
        let mut silent = (0..100).map(|_| connect()).collect::<Result<Vec<_>, _>>()?;
        for begun in silent.iter_mut().step_by(2) {
            // The endpoint may have closed it already.
            let _ = begun.write_all(b"GET /livez HTTP/1.1\r\n");
        }
        let mut probe = connect()?;
        probe.set_read_timeout(Some(LIMIT))?;
        probe.write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        let mut answer = String::new();
        probe.read_to_string(&mut answer)?;
        ensure!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
        // Had the probe waited for the end of their lifetime, all of the first 64 would be closed.
        silent[63].set_nonblocking(true)?;
        let read = silent[63].read(&mut [0]);
        ensure!(read.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "{read:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_url_that_can_never_work_fails_the_statement_and_an_old_row_can_still_be_paused() -> Result<()> {
    // No event is committed, so none of these URLs gets a request.
    let world = World::start(&[], &[]).await?;
    let client = waljet_testbed::connect(&world.rig.postgres.url()).await?;
    let insert = "INSERT INTO waljet.target (name, url) VALUES (gen_random_uuid(), $1) RETURNING url";
    let never = "|:8443|127.0.0.1:port|127.0.0.1:99999|127.0.0.1:25|127.0.0.1 |[::1|[::1]x|[127.0.0.1]|u:p@127.0.0.1|\
                 127.0.0.256|a..test|a\u{a0}b.test|{host}";
    for host in never.split('|') {
        let error = client.query_one(insert, &[&format!("https://{host}/hunter2")]).await.err().context(host)?;
        let error = error.as_db_error().context(host)?;
        ensure!(
            error.constraint() == Some("url_can_be_requested") && !error.to_string().contains("hunter2"),
            "{error}"
        );
    }
    for host in ["[::1]:8443", "b\u{fc}cher.test", "a_b.test.:443", "0x7f.1", "127.0.0.1:"] {
        let url = format!("HTTPS://{host}/a b@c?x=\u{e0}");
        let stored = client.query_one(insert, &[&format!("\u{feff}\u{a0} {url}\u{200b}\n")]).await.context(host)?;
        assert_eq!(stored.get::<_, &str>(0), url);
    }
    ensure!(world.update("tenant_id = repeat('x', 1001)").await.is_err());
    let unchecked = "UPDATE waljet.target SET url = 'https://', tenant_id = repeat('x', 1001)";
    world.sql(&format!("SET session_replication_role = replica; {unchecked}")).await?;
    world.update("paused = true").await
}
