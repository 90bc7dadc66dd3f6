//! The script `./test`, in a repository of its own, with a stand-in for cargo-nextest.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

/// It knows two tests, of which one needs a browser. The other one fails if the arguments contain `$FAILS_WITH`.
const NEXTEST: &str = r#"#!/bin/sh
case $* in *" -- "*--nocapture*) exit 96 ;; esac
[ "$2" != list ] || exec printf 'main plain\nmain status_page::the_page_works\n'
echo "umask=$(umask)"
env
echo "nextest ran: $*"
for argument; do
    case $argument in waljet:*) report=$(cut -d "'" -f 2 "${argument#waljet:}") ;; esac
done
case $* in
*"${FAILS_WITH:-nothing}"*) echo '<testcase name="plain"><failure/></testcase>' >"$report" && exit 100 ;;
*) echo '<testcase name="plain"></testcase>' >"$report" ;;
esac
"#;

/// The runners for Python, TypeScript and mutants say that they cannot run here.
const SET_UP: &str = r#"
mkdir -p .config examples tools/mutants src clients/conformance clients/typescript integration/tests/polling
cp "$0/test" . && cp -R "$0/tools/test" "$0/tools/access.sh" tools
printf '[package]\nname = "empty"\nedition = "2021"\n[workspace]\n' >Cargo.toml
touch src/lib.rs integration/tests/polling/suites
echo 'fn main() {}' >examples/conformance-worker.rs && cargo generate-lockfile --quiet --offline
echo target >.gitignore
echo '[ "$1" = --matrix ] || echo WALJET_NEXTEST=$PWD/nextest' >tools.sh
echo 'exit 77' | tee tools/mutants/run clients/conformance/run >clients/typescript/run
install script nextest && chmod +x tools.sh tools/mutants/run clients/*/run
git init --quiet
"#;

struct Repository(PathBuf);

struct Run {
    code: Option<i32>,
    out: String,
    err: String,
}

impl Repository {
    fn create(name: &str) -> Result<Self> {
        let repository = Self(std::env::temp_dir().join(format!("waljet-{name}-{}", std::process::id())));
        fs::create_dir_all(&repository.0)?;
        fs::write(repository.0.join("script"), NEXTEST)?;
        let root = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
        ensure!(Command::new("sh").args(["-ec", SET_UP, root]).current_dir(&repository.0).status()?.success());
        Ok(repository)
    }

    fn test(&self, form: &str, variables: &[(&str, &str)]) -> Result<Run> {
        let mut command = Command::new("sh");
        command.args(["-c", "umask 077 && exec ./test $0", form]).current_dir(&self.0);
        command.env_remove("WALJET_CHROMIUM").env("CARGO_TARGET_DIR", "target").envs(variables.iter().copied());
        let output = command.output()?;
        Ok(Run {
            code: output.status.code(),
            out: String::from_utf8(output.stdout)?,
            err: String::from_utf8(output.stderr)?,
        })
    }
}

impl Drop for Repository {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Run {
    fn calls_of_nextest(&self) -> Vec<&str> {
        self.out.lines().filter(|line| line.starts_with("nextest ran: ")).collect()
    }
}

#[test]
fn the_settings_of_the_users_shell_do_not_reach_the_tests() -> Result<()> {
    let names = ["PGHOST", "DATABASE_URL", "NATS_STREAM", "WALJET_LOG__LEVEL", "RUST_LOG", "LANGUAGE", "TZ", "CI"];
    let mut variables = names.map(|name| (name, "of-the-user")).to_vec();
    variables.extend([("no_proxy", "intranet"), ("WALJET_SEED", "7")]);
    let run = Repository::create("settings")?.test("--fast", &variables)?;
    ensure!(run.code == Some(0), "{}", run.err);

    let inherited: Vec<&str> = run.out.lines().filter(|line| line.ends_with("=of-the-user")).collect();
    ensure!(inherited.is_empty(), "the tests got {inherited:?}");
    for expected in ["umask=0022", "no_proxy=127.0.0.1,localhost,intranet", "WALJET_SEED=7"] {
        ensure!(run.out.lines().any(|line| line == expected), "the tests did not get {expected}");
    }
    Ok(())
}

#[test]
fn the_last_line_counts_passed_failed_and_skipped_tests() -> Result<()> {
    let repository = Repository::create("totals")?;
    let run = repository.test("--fast", &[])?;
    assert_eq!((run.code, run.out.lines().last()), (Some(0), Some("test: 1 passed, 0 failed, 1 skipped")));
    ensure!(run.err.contains("skipped 1: there is no Chromium"), "{}", run.err);
    ensure!(run.out.contains("--skip status_page::the_page_works"));

    let run = repository.test("--fast", &[("FAILS_WITH", "--workspace")])?;
    assert_eq!((run.code, run.out.lines().last()), (Some(1), Some("test: 0 passed, 1 failed, 1 skipped")));
    Ok(())
}

#[test]
fn nocapture_works_where_cargo_test_takes_it() -> Result<()> {
    let run = Repository::create("capture")?.test("--test main -- --nocapture plain", &[])?;
    ensure!(matches!(run.calls_of_nextest()[..], [call] if call.contains(" --no-capture ")), "{}", run.err);
    Ok(())
}

#[test]
fn each_test_of_the_second_tier_is_in_one_part_and_those_of_the_formats_are_in_all() -> Result<()> {
    let repository = Repository::create("parts")?;
    let names: Vec<String> = (0..20).map(|number| format!("slow::test_{number}")).collect();
    fs::write(repository.0.join(".config/second-tier.txt"), format!("# Slow.\nformats::old\n{}\n", names.join("\n")))?;
    let mut calls = String::new();
    for part in 1..=8 {
        let run = repository.test(&format!("--part {part}"), &[])?;
        ensure!(run.code == Some(0), "{}", run.err);
        calls += &run.out;
    }
    let runs_of = |name: &str| calls.matches(&format!("test(={name})")).count();
    assert_eq!(names.iter().map(|name| runs_of(name)).collect::<Vec<_>>(), [1; 20]);
    assert_eq!(runs_of("formats::old"), 8);

    let run = repository.test("--part 9", &[])?;
    ensure!(run.code == Some(1) && run.err.contains("a number from 1 to 8"), "{}", run.err);
    Ok(())
}

#[test]
fn the_long_run_continues_with_what_has_not_passed_until_a_file_changes() -> Result<()> {
    let repository = Repository::create("resume")?;
    let first = repository.test("--long", &[("FAILS_WITH", "webhooks::many::")])?;
    ensure!(first.code == Some(1) && first.calls_of_nextest().len() > 8, "{}", first.err);

    let second = repository.test("--long", &[])?;
    ensure!(second.code == Some(0), "{}", second.err);
    ensure!(matches!(second.calls_of_nextest()[..], [call] if call.contains("webhooks::many::")), "{}", second.err);

    fs::write(repository.0.join("src/lib.rs"), "// changed")?;
    let third = repository.test("--long", &[])?;
    assert_eq!(third.calls_of_nextest().len(), first.calls_of_nextest().len());
    assert_eq!(third.out.lines().last(), second.out.lines().last());
    Ok(())
}
