//! The demo's program, which is not installed with the released one.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::PrintedFault;

#[test]
fn without_the_program_of_the_demo_its_command_says_how_to_get_it() -> Result<()> {
    let folder = std::env::temp_dir().join(format!("waljet-installed-{}", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    let waljet = folder.join("waljet");
    // By another process: a child that another test starts meanwhile would inherit the open file, which then cannot be run.
    waljet_integration::copy(&waljet_integration::program()?.canonicalize()?, &waljet)
        .context("install waljet alone")?;
    let output = Command::new(&waljet).args(["demo", "--short", "--json"]).output();
    std::fs::remove_dir_all(&folder)?;
    let output = output?;
    ensure!(output.status.code() == Some(1) && output.stdout.is_empty(), "{output:?}");
    let reported = PrintedFault::find(&String::from_utf8(output.stderr)?, "demo-failed")?;
    ensure!(reported.message.contains("waljet-demo") && reported.hint.contains("./demo"), "{reported:?}");
    Ok(())
}
