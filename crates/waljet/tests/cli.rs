//! Tests the binary as a script sees it: its output and its exit codes. No server is running.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a test reports by panicking and printing")]

use std::collections::BTreeSet;
use std::io::Read;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

/// Ports on which nothing listens. A port that was just bound and released is not safe: another process may have it by
/// now, or a connection to it may connect to itself.
const CLOSED_PORTS: [u16; 2] = [1, 2];

/// Builds a command that runs in an empty directory, with an empty environment.
fn waljet(args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_waljet"));
    command.args(args.split_whitespace()).current_dir(env!("CARGO_TARGET_TMPDIR")).env_clear();
    command
}

/// Creates an empty directory.
fn empty_directory(name: &str) -> PathBuf {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = std::fs::remove_dir_all(&directory);
    std::fs::create_dir_all(&directory).unwrap();
    directory
}

/// Builds a command that is configured only through its environment, with unreachable servers.
fn unreachable(args: &str) -> Command {
    let mut command = waljet(args);
    command
        .env("WALJET_POSTGRES__URL", format!("postgres://app:hunter2@127.0.0.1:{}/shop", CLOSED_PORTS[0]))
        .env("WALJET_NATS__URL", format!("nats://app:hunter2@127.0.0.1:{}", CLOSED_PORTS[1]))
        .env("WALJET_ADMIN__LISTEN", "off");
    command
}

/// Returns the exit code, standard output and standard error.
fn run_to_exit(command: &mut Command) -> (i32, String, String) {
    let Output { status, stdout, stderr } = command.output().unwrap();
    (status.code().unwrap(), String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap())
}

#[test]
fn the_version_is_data() {
    let version = format!("waljet {}\n", env!("CARGO_PKG_VERSION"));
    assert_eq!(run_to_exit(&mut waljet("version")), (0, version.clone(), String::new()));
    assert_eq!(run_to_exit(&mut waljet("--version")), (0, version, String::new()));
}

#[test]
fn the_help_fits_one_screen_and_names_each_command() {
    let (code, help, _) = run_to_exit(&mut waljet("--help"));
    assert!(code == 0 && help.lines().count() < 24 && help.lines().all(|line| line.len() < 80), "{help}");
    let described = help.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let listed = help.lines().filter_map(|line| line.split_once(":  ")).flat_map(|(_, names)| names.trim().split(", "));
    let named: BTreeSet<&str> = described.chain(listed).collect();

    let (_, reference, _) = run_to_exit(&mut waljet("docs cli"));
    let all = reference.lines().filter_map(|line| line.strip_prefix("## `waljet ")?.strip_suffix('`'));
    let has_demo = Path::new(env!("CARGO_BIN_EXE_waljet")).with_file_name("waljet-demo").exists();
    assert_eq!(named, all.filter(|name| has_demo || *name != "demo").collect());
}

#[test]
fn the_help_command_prints_the_same_as_the_help_flag() {
    for command in ["", "replay", "slot", "slot drop"] {
        let (code, help, err) = run_to_exit(&mut waljet(&format!("help {command}")));
        assert_eq!((code, err.as_str()), (0, ""), "{command}");
        assert_eq!(help, run_to_exit(&mut waljet(&format!("{command} --help"))).1);
    }
}

#[test]
fn the_help_lists_own_flags_together_and_common_flags_only_where_they_have_an_effect() {
    let flags = |text: &str| {
        let names = text.lines().filter_map(|line| line.strip_prefix("      --")?.split(' ').next());
        names.collect::<Vec<_>>().join(" ")
    };
    for (command, own, common) in [
        ("slot advance", "to yes json", "config log-format slot publication"),
        ("consumers accept-gap", "replay restored yes database json", "config log-format slot publication"),
        ("targets show", "limit json", "config log-format"),
        ("schema", "since", ""),
    ] {
        let (_, help, _) = run_to_exit(&mut waljet(&format!("{command} --help")));
        let (before, after) = help.split_once("\nCommon options:\n").unwrap_or((&help, ""));
        assert_eq!((flags(before).as_str(), flags(after).as_str()), (own, common), "{help}");
    }
}

#[test]
fn a_wrong_command_line_is_usage() {
    for args in ["", "frobnicate", "slot advance", "slot advance --to nowhere", "run --frobnicate"] {
        let (code, out, err) = run_to_exit(&mut waljet(args));
        assert_eq!((code, out.as_str()), (2, ""), "{args}: {err}");
        assert!(err.contains("Usage: waljet") || err.contains("error: "), "{args}: {err}");
    }
}

#[test]
fn all_faults_of_the_configuration_are_reported_at_once_and_end_with_2() {
    let mut command = waljet("config validate");
    command
        .env("WALJET_POSTGRES__SLTO", "a")
        .env("WALJET_WINDOW__MAX_EVENTS", "0")
        .env("WALJET_OUTBOX__MESSAGE_PREFIX", "waljet");
    let (code, out, err) = run_to_exit(&mut command);
    assert_eq!((code, out.as_str()), (2, ""));
    for part in [
        "WALJET_POSTGRES__SLTO: no such key [config-unknown-key]\nhint: did you mean WALJET_POSTGRES__SLOT?",
        "window.max_events (environment WALJET_WINDOW__MAX_EVENTS): expected a whole number from 1 to 4096, found \
         \"0\" [config-value]",
        "outbox.message_prefix (environment WALJET_OUTBOX__MESSAGE_PREFIX): expected another prefix",
        "postgres.url is not set",
    ] {
        assert!(err.contains(part), "{part:?} is missing in {err}");
    }
}

#[test]
fn every_command_that_needs_a_configuration_ends_with_2_without_one() {
    for args in ["run", "init", "check", "status", "slot show", "config validate"] {
        let (code, out, err) = run_to_exit(&mut waljet(args));
        assert_eq!((code, out.as_str()), (2, ""), "{args}: {err}");
        assert!(
            err.contains(
                "error: postgres.url is not set: it must specify where the database is [config-missing]\nhint: \
                 there is no file "
            ) && err.contains("waljet.toml: specify your configuration file with --config"),
            "{err}"
        );
    }
}

#[test]
fn a_file_that_is_named_has_to_be_there() {
    let (code, _, err) = run_to_exit(&mut unreachable("config validate --config nowhere.toml"));
    assert_eq!(code, 2);
    assert!(err.contains("\"nowhere.toml\" cannot be read [config-file]\ncause: No such file"), "{err}");
}

#[test]
fn the_environment_alone_is_a_configuration() {
    let (code, out, err) = run_to_exit(&mut unreachable("config validate"));
    assert_eq!((code, out.as_str(), err.as_str()), (0, "", "the configuration is valid\n"));
}

#[test]
fn no_command_shows_a_secret() {
    for args in ["config show", "config show --json", "check", "check --json", "status", "slot show", "init"] {
        let (_, out, err) = run_to_exit(unreachable(args).env("RUST_LOG", "trace"));
        assert!(!out.contains("hunter2") && !err.contains("hunter2"), "{args}: {out}{err}");
    }
}

#[test]
fn check_ends_with_3_where_no_server_answers_and_names_both() {
    let (code, out, err) = run_to_exit(&mut unreachable("check"));
    assert_eq!((code, err.as_str()), (3, ""));
    assert!(out.contains("FAULT  postgres  connection") && out.contains("[postgres-unreachable]"), "{out}");
    assert!(out.contains("FAULT  nats      nats server") && out.contains("[nats-unreachable]"), "{out}");
    assert!(!out.contains('\u{1b}'), "{out:?}");

    let (code, out, _) = run_to_exit(&mut unreachable("check --json"));
    let checks: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!(code, 3);
    assert_eq!(checks[0]["end"], "postgres");
    assert_eq!(checks[0]["result"], "fault");
    assert_eq!(checks[1]["code"], "nats-unreachable");
}

#[test]
fn status_says_what_it_could_not_ask_and_ends_with_1() {
    let (code, out, err) = run_to_exit(&mut unreachable("status"));
    assert_eq!(code, 1);
    assert!(out.starts_with("from    the servers, since admin.listen is \"off\"\n"), "{out}");
    assert!(err.contains("[postgres-unreachable]") && err.contains("[nats-unreachable]"), "{err}");
}

#[test]
fn what_init_would_do_is_printed_without_a_server() {
    let (code, out, err) = run_to_exit(&mut unreachable("init --print --partitioned"));
    assert_eq!((code, err.as_str()), (0, ""));
    assert!(out.contains("PARTITION BY RANGE"), "{out}");
    assert!(out.contains("--   \"name\": \"OUTBOX\""), "{out}");
}

#[test]
fn only_printed_grants_need_to_know_the_database() {
    for args in ["init --print", "init --print --deliver"] {
        let (code, out, err) = run_to_exit(&mut waljet(args));
        assert_eq!((code, err.as_str()), (0, ""), "{args}");
        assert_eq!(out, run_to_exit(&mut unreachable(args)).1, "{args}");
        let (code, _, err) = run_to_exit(&mut waljet(&format!("{args} --grant-to relay")));
        assert!(code == 2 && err.contains("postgres.url is not set"), "{args}: {err}");
    }
}

#[test]
fn a_ci_job_needs_no_secret_files() {
    let directory = empty_directory("ci");
    let url = |scheme: &str, port: u16| format!("{scheme}://app:hunter2@127.0.0.1:{port}");
    let secrets = [
        ("postgres.url", url("postgres", CLOSED_PORTS[0]) + "/shop"),
        ("postgres.password", "hunter2".to_owned()),
        ("nats.url", url("nats", CLOSED_PORTS[1])),
        ("nats.password", "hunter2".to_owned()),
        ("admin.token", "x".repeat(32)),
        ("dispatch.databases", url("postgres", CLOSED_PORTS[0]) + "/billing"),
    ];
    let files = secrets.each_ref().map(|(key, _)| format!("{key}_file = '{key}.txt'\n")).concat();
    let rest = "nats.user = 'app'\npostgres.sslnegotiation = 'direct'\npostgres.sslmode = 'require'\n";
    std::fs::write(directory.join("waljet.toml"), files + rest).unwrap();
    let command = |args: &str| {
        let mut command = waljet(args);
        command.current_dir(&directory);
        command
    };
    let run = |args: &str| run_to_exit(&mut command(args));

    let (code, _, err) = run("config validate");
    assert!(code == 0 && err.ends_with("the configuration is valid\n"), "{err}");
    for (key, _) in &secrets {
        assert!(err.contains(&format!("\"{key}.txt\" does not exist, so its contents were not checked")), "{err}");
    }
    let (code, _, err) = run_to_exit(command("config validate").env("WALJET_NATS__TOKEN", "hunter2"));
    assert!(code == 2 && err.contains("[config-conflict]"), "{err}");
    for args in ["run", "init", "check", "status", "config show", "init --print --grant-to relay"] {
        let (code, _, err) = run(args);
        assert!(code == 2 && err.contains("[secret-file]"), "{args}: {err}");
    }
    let (code, out, err) =
        run_to_exit(command("init --print --grant-to relay").env("WALJET_POSTGRES__URL", "postgres://relay@db/shop"));
    assert!(code == 0 && out.contains("ON DATABASE \"shop\""), "{err}");

    // The output is the same as with the files.
    let printing = ["config nats-permissions", "init --print", "init --print --deliver", "init --print --tables-only"];
    let printed = printing.map(run);
    assert!(printed.iter().all(|(code, ..)| *code == 0), "{printed:?}");
    for (key, value) in &secrets {
        std::fs::write(directory.join(format!("{key}.txt")), value).unwrap();
    }
    assert_eq!(printed, printing.map(run));
    assert_eq!(run("config validate"), (0, String::new(), "the configuration is valid\n".to_owned()));

    // A file that exists is still checked.
    std::fs::write(directory.join("admin.token.txt"), "short").unwrap();
    assert_eq!(run("config validate").0, 2);
}

#[test]
fn run_names_an_address_that_is_taken() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let (code, _, err) = run_to_exit(unreachable("run").env("WALJET_ADMIN__LISTEN", &address));
    assert_eq!(code, 1);
    assert!(
        err.contains(&format!("error: could not listen on {address} for the admin endpoint [admin-listen]")),
        "{err}"
    );
}

#[test]
fn a_reader_that_has_seen_enough_is_no_failure() {
    let mut child = waljet("config reference").stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    drop(child.stdout.take());
    let mut err = String::new();
    child.stderr.take().unwrap().read_to_string(&mut err).unwrap();
    assert_eq!((child.wait().unwrap().code(), err.as_str()), (Some(0), ""));
}

#[test]
fn a_probe_without_a_relay_is_a_no() {
    let port = CLOSED_PORTS[0];
    let (code, out, err) =
        run_to_exit(unreachable("status --probe live").env("WALJET_ADMIN__LISTEN", format!("127.0.0.1:{port}")));
    assert_eq!((code, err.as_str()), (3, ""));
    assert!(out.starts_with(&format!("no relay responds at 127.0.0.1:{port}: ")), "{out}");
    assert_eq!(
        run_to_exit(&mut unreachable("status --probe ready")),
        (3, "admin.listen is \"off\"\n".into(), String::new())
    );
}

#[test]
fn systemd_is_notified_that_the_relay_is_up_and_why_nothing_flows() {
    let socket = empty_directory("notify").join("socket");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let mut command = unreachable("run");
    command.env("NOTIFY_SOCKET", &socket).env("WATCHDOG_USEC", "100000").stderr(Stdio::null());
    let mut relay = command.spawn().unwrap();
    let mut buffer = [0; 4096];
    let reported = loop {
        let length = systemd.recv(&mut buffer).unwrap();
        let reported = String::from_utf8_lossy(&buffer[..length]).into_owned();
        assert!(reported.starts_with("READY=1\nWATCHDOG=1\nSTATUS="), "{reported}");
        if reported.contains("[postgres-unreachable]") {
            break reported;
        }
    };
    relay.kill().unwrap();
    relay.wait().unwrap();
    assert_eq!(reported.lines().count(), 3, "{reported}");
}

#[test]
fn there_is_a_man_page_for_each_command_that_groff_takes_without_a_warning() {
    let directory = empty_directory("man");
    assert_eq!(run_to_exit(waljet("docs man").arg(&directory)), (0, String::new(), String::new()));
    let page = std::fs::read_to_string(directory.join("waljet-dead-letters-retry.1")).unwrap();
    assert!(page.contains("Retry dead letters"), "{page}");
    assert!(directory.join("waljet-docs.1").exists());
    let pages: Vec<PathBuf> = std::fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    let groff = Command::new("groff").args(["-man", "-ww", "-z"]).args(&pages).output();
    let Ok(Output { status, stderr, .. }) = groff else { return println!("skipped: there is no groff") };
    assert!(status.success() && stderr.is_empty(), "{}", String::from_utf8_lossy(&stderr));
}

#[test]
fn completions_are_scripts_that_know_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let (code, script, err) = run_to_exit(waljet("docs completions").arg(shell));
        assert_eq!((code, err.as_str()), (0, ""));
        assert!(script.contains("dead-letters") && script.contains("probe"), "{shell}");
        let file = empty_directory(shell).join("script");
        std::fs::write(&file, script).unwrap();
        match Command::new(shell).arg("-n").arg(&file).output() {
            Ok(checked) => assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr)),
            Err(_) => println!("skipped: there is no {shell}"),
        }
    }
}

#[test]
fn whatever_deploys_the_relay_sets_keys_that_there_are() {
    let (_, keys, _) = run_to_exit(&mut unreachable("config show --json"));
    let keys: serde_json::Value = serde_json::from_str(&keys).unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for file in ["Dockerfile", "docker-compose.yml", "deploy/systemd/waljet.service"] {
        let text = std::fs::read_to_string(root.join(file)).unwrap();
        let names =
            text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|buffer| buffer.starts_with("WALJET_"));
        let mut count = 0;
        for name in names {
            let path = name.trim_start_matches("WALJET_").replace("__", ".").to_ascii_lowercase();
            let key = path.strip_suffix("_file").unwrap_or(&path);
            assert!(keys.get(key).or(keys.get(&path)).is_some(), "{file} sets {name}");
            count += 1;
        }
        assert!(count > 0, "{file} sets nothing");
    }
}

#[test]
fn each_unit_of_systemd_accepts_the_configuration_of_the_manual_and_has_its_role() {
    let read =
        |file: &str| std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(file)).unwrap();
    let (page, directory) = (read("docs/relay/production.md"), empty_directory("systemd"));
    let configuration = page.split_once("```toml\n").unwrap().1.split_once("```").unwrap().0;
    std::fs::write(directory.join("waljet.toml"), configuration).unwrap();
    for (unit, role) in
        [("", None), ("-verify", None), ("-dispatch", Some("dispatcher")), ("-deliver", Some("deliverer"))]
    {
        let text = read(&format!("deploy/systemd/waljet{unit}.service"));
        // The lines in comments are for users to enable.
        let settings = |key| text.lines().filter_map(move |line| line.trim_start_matches(['#', ' ']).strip_prefix(key));
        for credential in settings("LoadCredential=") {
            std::fs::write(directory.join(credential.split_once(':').unwrap().0), "x".repeat(48)).unwrap();
        }
        let variables = settings("Environment=").map(|line| line.split_once('=').unwrap());
        let variables = variables.map(|(name, value)| (name, value.replace("%d", directory.to_str().unwrap())));
        let (code, out, err) = run_to_exit(waljet("config show --json").current_dir(&directory).envs(variables));
        assert_eq!(code, 0, "waljet{unit}: {err}");
        let shown: serde_json::Value = serde_json::from_str(&out).unwrap();
        assert_eq!(shown["postgres.user"]["value"].as_str(), role, "waljet{unit}");
    }
}

#[test]
fn kubernetes_admits_only_monitoring_to_each_admin_port() {
    for name in ["waljet", "dispatch", "deliver"] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../deploy/kubernetes/{name}.yaml"));
        let manifests = std::fs::read_to_string(path).unwrap();
        let (_, rules) = manifests.split_once("kind: NetworkPolicy").unwrap().1.split_once("  ingress:\n").unwrap();
        let rules = rules.split("  egress:").next().unwrap();
        // A rule without `from` admits everybody.
        assert_eq!(Vec::from_iter(rules.lines().filter(|line| line.starts_with("    - "))), ["    - from:"], "{name}");
        assert!(rules.contains("kubernetes.io/metadata.name: monitoring"), "{name}");
    }
}

#[test]
fn the_configuration_for_kubernetes_is_valid_and_requires_tls() {
    let manifests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/kubernetes/waljet.yaml");
    let manifests = std::fs::read_to_string(manifests).unwrap();
    let (_, after) = manifests.split_once("  waljet.toml: |\n").unwrap();
    let (lines, _) = after.split_once("\n---\n").unwrap();
    assert!(lines.contains("sslmode=verify-full") && lines.contains("url = \"tls://"), "{lines}");
    let directory = empty_directory("kubernetes");
    for secret in ["postgres-password", "nats.creds"] {
        std::fs::write(directory.join(secret), "x").unwrap();
    }
    let text = lines.replace("\n    ", "\n").replace("/run/secrets/waljet", directory.to_str().unwrap());
    std::fs::write(directory.join("waljet.toml"), text.trim_start()).unwrap();
    let (code, _, err) = run_to_exit(waljet("config validate --config").arg(directory.join("waljet.toml")));
    assert_eq!(code, 0, "{err}");
}
