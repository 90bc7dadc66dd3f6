//! The demo's script, and its program, which is not installed with the released one.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use waljet_integration::PrintedFault;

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

#[test]
#[cfg(target_os = "linux")]
fn ctrl_c_during_the_build_of_the_demo_leaves_no_compiler_running() -> Result<()> {
    use std::io::{BufRead, BufReader};
    use std::os::unix::process::CommandExt;
    use std::process::Stdio;

    let folder = std::env::temp_dir().join(format!("waljet-interrupted-{}", std::process::id()));
    std::fs::create_dir_all(&folder)?;
    // Like cargo, it leaves the work to a child.
    std::fs::write(folder.join("script"), "#!/bin/sh\nsh -c 'echo compiling; sleep 20; echo survived'\nexit 1\n")?;
    // The tests themselves may run in the background, with SIGINT ignored.
    let start = r#"install script cargo && PATH=$PWD:$PATH exec env --default-signal=INT "$0""#;
    let mut command = Command::new("sh");
    command.args(["-c", start, concat!(env!("CARGO_MANIFEST_DIR"), "/../demo")]).current_dir(&folder);
    let mut demo = command.process_group(0).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(demo.stderr.take().context("its output")?).lines().map_while(Result::ok);
    ensure!(lines.any(|line| line == "compiling"), "the build did not begin");
    Command::new("sh").args(["-c", &format!("kill -s INT -- -{}", demo.id())]).status()?;
    let rest: Vec<String> = lines.collect();
    std::fs::remove_dir_all(&folder)?;
    ensure!(!demo.wait()?.success() && rest.is_empty(), "{rest:?}");
    Ok(())
}
