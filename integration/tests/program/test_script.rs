//! The script `./test`, with a stand-in for cargo-nextest.

use std::process::Command;

use anyhow::{Result, ensure};

#[test]
fn the_settings_of_the_users_shell_do_not_reach_the_tests() -> Result<()> {
    let folder = std::env::temp_dir().join(format!("waljet-settings-{}", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let nextest = "#!/bin/sh\n[ \"$1\" != --version ] || exec echo 0.9.132\necho \"umask=$(umask)\"\nenv\n";
    std::fs::write(folder.join("script"), nextest)?;
    let start = r#"install script nextest && umask 077 && WALJET_NEXTEST=$PWD/nextest exec "$0" --fast"#;
    let names = ["PGHOST", "DATABASE_URL", "NATS_STREAM", "WALJET_LOG__LEVEL", "RUST_LOG", "LANGUAGE", "TZ", "CI"];
    let mut command = Command::new("sh");
    command.args(["-c", start, concat!(env!("CARGO_MANIFEST_DIR"), "/../test")]).current_dir(&folder);
    command.envs(names.map(|name| (name, "of-the-user"))).env("no_proxy", "intranet").env("WALJET_SEED", "7");
    let output = command.output();
    std::fs::remove_dir_all(&folder)?;
    let output = output?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let seen = String::from_utf8_lossy(&output.stdout);
    let inherited: Vec<&str> = seen.lines().filter(|line| line.ends_with("=of-the-user")).collect();
    ensure!(inherited.is_empty(), "the tests got {inherited:?}");
    for expected in ["umask=0022", "no_proxy=127.0.0.1,localhost,intranet", "WALJET_SEED=7"] {
        ensure!(seen.lines().any(|line| line == expected), "the tests did not get {expected}");
    }
    Ok(())
}
