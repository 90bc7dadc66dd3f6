//! Which servers `tools.sh` chooses, from a cache of stand-ins, on a machine where all downloads fail.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};

/// The system has the oldest servers, and a third party has the newest ones.
const SET_UP: &str = r#"
stand_in() { mkdir -p "${1%/*}" && printf '#!/bin/sh\n%s\n' "$2" >"$1" && chmod +x "$1"; }
fetched() { stand_in "fetched/$1/servers/bin/$2" "echo $3" && touch "fetched/$1/servers/.complete"; }
for name in postgres initdb; do fetched system $name 15.18 && fetched pip $name 18.6; done
fetched system nats-server v2.9.10 && fetched pip nats-server v2.15.1
for name in apt-get micromamba python3 npm; do stand_in bin/$name false; done
stand_in bin/go '[ "$1" = list ]'
stand_in bin/chromium 'echo waljet'
export PATH="$PWD/bin:/usr/bin:/bin" WALJET_TOOLS="$PWD" WALJET_IGNORE_INSTALLED=1
"#;

/// Runs the commands, in which `$0` is the script. Returns the sources of the newest PostgreSQL and nats-server.
fn sources_after(commands: &str) -> Result<Vec<String>> {
    let folder = std::env::temp_dir().join(format!("waljet-tools-{}", std::process::id()));
    fs::create_dir_all(&folder)?;
    let arguments = ["-ec", &format!("{SET_UP}{commands}"), concat!(env!("CARGO_MANIFEST_DIR"), "/../tools.sh")];
    let output = Command::new("sh").args(arguments).env_clear().current_dir(&folder).output()?;
    fs::remove_dir_all(&folder)?;

    let (out, err) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    ensure!(output.status.success(), "{err}");
    ensure!(out.contains("/fetched/pip/") == err.contains("is a third party's build"), "{out}{err}");
    let source = |line: &str| Some(line.split_once("/fetched/")?.1.split_once('/')?.0.to_owned());
    Ok(out.lines().take(2).filter_map(source).collect())
}

#[test]
fn a_third_partys_build_is_announced_and_used_only_if_no_other_server_is_usable() -> Result<()> {
    assert_eq!(sources_after(r#""$0" --pairs"#)?, ["system", "system"]);
    assert_eq!(sources_after(r#""$0" --exact"#)?, ["pip", "pip"]);
    assert_eq!(sources_after(r#"fetched system nats-server v2.8.4 && "$0""#)?, ["system", "pip"]);
    Ok(())
}
