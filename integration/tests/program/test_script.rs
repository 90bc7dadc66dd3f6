//! The script `./test`, in a folder of its own, with a stand-in for cargo-nextest.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

/// It knows two tests, of which one needs a browser. The other one fails if the arguments contain `$FAILS_WITH`.
const NEXTEST: &str = r#"#!/bin/sh
case $* in *--unknown*) exit 2 ;; *--help*) exit ;; *" -- "*--nocapture*) exit 96 ;; *misspelt*) exit ;; esac
[ "$2" != list ] || exec printf 'main area::plain\nmain status_page::the_page_works\n'
echo "umask=$(umask)"
env
echo "nextest ran: $*"
for argument; do
    case $argument in waljet:*) report=$(cut -d "'" -f 2 "${argument#waljet:}") ;; esac
done
mkdir -p "$TEST_LOGS/area.plain" && touch "$TEST_LOGS/area.plain/server.log"
case $* in
*"${FAILS_WITH:-nothing}"*) echo '<testcase name="area::plain"><failure/></testcase>' >"$report" && exit 100 ;;
*) echo '<testcase name="area::plain"></testcase>' >"$report" ;;
esac
"#;

/// The runners for Python and TypeScript say that they cannot run here.
const SET_UP: &str = r#"
mkdir -p examples tools src clients/conformance clients/typescript
cp "$0/test" . && cp -R "$0/tools/test" "$0/tools/access.sh" tools
printf '[package]\nname = "empty"\nedition = "2021"\n[workspace]\n' >Cargo.toml
touch src/lib.rs
echo 'fn main() {}' >examples/conformance-worker.rs && cargo generate-lockfile --quiet --offline
echo '[ $1 = --postgres ] && echo WALJET_PG_BIN=/postgres-$2 || echo WALJET_NEXTEST=$PWD/nextest' >tools.sh
echo 'exit 77' | tee clients/conformance/run >clients/typescript/run
install script nextest && chmod +x tools.sh clients/*/run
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
    let run = Repository::create("settings")?.test("plain", &variables)?;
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
    let run = repository.test("plain", &[])?;
    assert_eq!((run.code, run.out.lines().last()), (Some(0), Some("test: 1 passed, 0 failed, 1 skipped")));
    ensure!(run.err.contains("skipped 1: there is no Chromium"), "{}", run.err);
    ensure!(run.out.contains("--skip status_page::the_page_works"));

    let run = repository.test("plain", &[("FAILS_WITH", "--workspace")])?;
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
fn an_old_postgres_is_the_server_of_all_chosen_tests() -> Result<()> {
    let run = Repository::create("version")?.test("--postgres 15 plain", &[])?;
    ensure!(run.out.lines().any(|line| line == "WALJET_PG_BIN=/postgres-15"), "{}", run.err);
    Ok(())
}

#[test]
fn a_filter_without_a_test_fails_and_says_so() -> Result<()> {
    let run = Repository::create("filter")?.test("misspelt", &[])?;
    ensure!(run.code == Some(1) && run.err.contains("no test matches"), "{}", run.err);
    Ok(())
}

#[test]
fn an_unknown_option_is_refused_before_the_build() -> Result<()> {
    let run = Repository::create("option")?.test("--unknown", &[("WALJET_PROGRAM", "")])?;
    ensure!(run.code == Some(1) && run.err.contains("see ./test --help"), "{}", run.err);
    ensure!(!run.err.contains("building"), "{}", run.err);
    Ok(())
}

#[test]
#[cfg(target_env = "gnu")]
fn all_tests_stop_at_once_without_time_zones() -> Result<()> {
    let run = Repository::create("zones")?.test("--all", &[("TZDIR", "/nonexistent")])?;
    ensure!(run.code == Some(1) && run.err.contains("install tzdata") && run.out.is_empty(), "{}", run.err);
    Ok(())
}

#[test]
fn only_a_failed_test_keeps_its_logs() -> Result<()> {
    let repository = Repository::create("logs")?;
    let reports = repository.0.join("target/test-results/the-chosen-tests");
    let kept = || ["junit-1.xml", "logs/area.plain/server.log", "running"].map(|file| reports.join(file).exists());
    let run = repository.test("plain", &[("FAILS_WITH", "plain")])?;
    ensure!(run.err.contains("test: failed: area::plain"), "{}", run.err);
    assert_eq!(kept(), [true, true, false]);

    repository.test("plain", &[])?;
    assert_eq!(kept(), [true, false, false]);
    Ok(())
}

#[test]
fn a_failed_stage_keeps_no_other_from_running() -> Result<()> {
    let run = Repository::create("stages")?.test("--all", &[("FAILS_WITH", "default()")])?;
    assert_eq!(run.code, Some(1));
    for line in ["FAILED: Rust", "passed: a crash test on PostgreSQL 14", "skipped: TypeScript", "s of CPU time"] {
        ensure!(run.err.contains(line), "expected {line:?} in\n{}", run.err);
    }
    Ok(())
}

#[test]
fn the_page_on_testing_begins_with_the_help() -> Result<()> {
    let help = Repository::create("help")?.test("--help", &[])?.out;
    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/contributing/testing.md"))?;
    ensure!(page.starts_with(&format!("# Testing\n\n```text\n{help}```\n")), "{help}");
    Ok(())
}
