//! Debezium's engine: `Debezium.java`, compiled against the libraries that somebody has put at hand.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use waljet_testbed::{ProgramOptions, Rig, SLOT};

use crate::contestant::{Access, PUBLICATION};

/// Returns the folder with the libraries, if one is named.
pub(crate) fn libraries() -> Option<PathBuf> {
    std::env::var_os("WALJET_DEBEZIUM").map(PathBuf::from)
}

/// Returns all libraries as Java takes them.
fn class_path() -> Result<PathBuf> {
    Ok(libraries().context("WALJET_DEBEZIUM names no folder")?.join("*"))
}

/// Compiles the program into the rig's folder.
pub(crate) fn compile(rig: &Rig) -> Result<()> {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/relays/Debezium.java");
    let folder = rig.program_options(&[]).dir;
    let compiled = Command::new("javac").arg("-cp").arg(class_path()?).arg("-d").arg(folder).arg(source).output();
    let compiled = compiled.context("run javac")?;
    ensure!(compiled.status.success(), "javac failed:\n{}", String::from_utf8_lossy(&compiled.stderr));
    Ok(())
}

/// Returns what starts it.
pub(crate) fn options(rig: &Rig, access: &Access) -> Result<ProgramOptions> {
    let options = rig.program_options(&[]);
    let path = std::env::join_paths([options.dir.clone(), class_path()?])?;
    // Without a limit, the heap grows with the machine's memory.
    let mut args = vec!["-Xmx512m".into(), "-cp".into(), path, "Debezium".into()];
    args.extend([&access.postgres, &access.nats, SLOT, PUBLICATION].map(OsString::from));
    Ok(ProgramOptions { program: "java".into(), args, ..options })
}
