"""Installs the program and the libraries for Python, Go and Rust from the git URL of this clone, and runs workers.

It compiles everything again, so it runs only if it is named: ./test --clients conformance/from_git.py
It tests the last commit, not the files of the working tree.
"""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from rig.dev import start_dev
from rig.go import GIT_SETTINGS, Module
from rig.process import Process, environment, free_port
from rig.programs import CLIENTS
from rig.servers import Postgres, program, temporary_folder

PYTHON_WORKER = """
import os, waljet
from waljet.psycopg import Database

worker = waljet.Worker("python", Database(os.environ["DATABASE_URL"]))

@worker.on("order.created")
def bill(event, tx):
    tx.execute("INSERT INTO invoice VALUES ('python')")

worker.run()
"""

RUST_WORKER = """
use std::env::var;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let database = waljet_consumer::Database::new(&var("DATABASE_URL")?, tokio_postgres::NoTls)?;
    let worker = waljet_consumer::connect(var("NATS_URL")?, database).await?.named("rust").worker_for("order.*");
    Ok(worker.run(async |tx, _| tx.batch_execute("INSERT INTO invoice VALUES ('rust')").await).await?)
}
"""


def install(folder: Path) -> None:
    def run(*command: str | Path, cwd: Path = folder) -> None:
        variables = environment() | {"CARGO_TARGET_DIR": str(folder / "target")}
        subprocess.run(command, cwd=cwd, env=variables, check=True)

    url, crate = CLIENTS.parent.as_uri(), folder / "billing"
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=CLIENTS, text=True).strip()
    run(sys.executable, "-m", "venv", "venv")
    run(folder / "venv/bin/pip", "install", f"waljet[psycopg] @ git+{url}@{commit}#subdirectory=clients/python")
    (folder / "billing.py").write_text(PYTHON_WORKER)

    source = ["--git", url, "--rev", commit]
    run("cargo", "install", "--locked", "--debug", "--root", folder, *source, "waljet")
    run("cargo", "new", "--vcs=none", crate)
    run("cargo", "add", *source, "waljet-consumer", "--no-default-features", "--features=tokio-postgres", cwd=crate)
    run("cargo", "add", "tokio-postgres", "tokio", "--features=tokio/macros,tokio/rt", cwd=crate)
    (crate / "src/main.rs").write_text(RUST_WORKER)
    run("cargo", "build", cwd=crate)


# On a slow machine, two builds with all their dependencies take longer than a usual test may hang.
@pytest.mark.timeout(3600)
def test_workers_run_with_what_pip_and_cargo_install_from_git() -> None:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        install(folder)
        postgres = Postgres(folder, program("WALJET_PG_BIN"))
        cleanup.callback(postgres.crash)
        variables = {"DATABASE_URL": postgres.url(), "NATS_URL": f"nats://127.0.0.1:{free_port()}"}

        def start(name: str, *command: str | Path) -> Process:
            process = Process(folder / name, command, variables=variables)
            cleanup.callback(process.kill)
            return process

        start_dev(folder / "bin/waljet", folder, variables, cleanup)
        tx = cleanup.enter_context(psycopg.connect(postgres.url(), autocommit=True))
        tx.execute("CREATE TABLE invoice (worker text)")
        tx.execute("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'created')")

        def bills(name: str, *command: str | Path) -> None:
            query = "SELECT true FROM invoice WHERE worker = %s"
            start(name, *command).wait_until("to write its invoice", lambda: tx.execute(query, [name]).fetchall())

        bills("python", folder / "venv/bin/python", "billing.py")
        bills("rust", folder / "target/debug/billing")


def test_a_module_gets_the_library_for_go_from_git_and_runs_the_tutorial() -> None:
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=CLIENTS, text=True).strip()
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        postgres = Postgres(folder, program("WALJET_PG_BIN"))
        cleanup.callback(postgres.crash)
        repository = "git.invalid/waljet.git"
        (folder / "gitconfig").write_text(GIT_SETTINGS.format(url=CLIENTS.parent.as_uri()))
        variables = {
            "GOPRIVATE": "git.invalid",
            "GIT_CONFIG_GLOBAL": str(folder / "gitconfig"),
            "DATABASE_URL": postgres.url(),
            "NATS_URL": f"nats://127.0.0.1:{free_port()}",
            "WALJET_ADMIN__LISTEN": "off",
        }
        programs = [program("WALJET_PROGRAM").parent, program("WALJET_NATS_SERVER").parent]
        shop = Module(folder / "shop", variables, programs)
        page = (CLIENTS.parent / "docs/workers/tutorial.md").read_text().replace("8099", str(free_port()))
        shop.write_files_of(page)
        source = f"{repository}/clients/go@{commit}"
        shop.run(f"go mod edit -require example.com/waljet@v0.0.0 -replace example.com/waljet={source}")

        running = [cleanup.enter_context(shop.started("waljet dev"))]
        running[0].wait_until("to be ready", lambda: "NATS_URL=" in running[0].out.read_text())
        [commands] = re.findall(r"```sh\n(go mod tidy\n.*?)```", page, re.DOTALL)
        for command in commands.splitlines():
            if command.endswith(" &"):
                running.append(cleanup.enter_context(shop.started(command.removesuffix(" &"))))
            else:
                shop.run(command)
        _, billing, customer = running
        billing.wait_until("to bill", lambda: "invoice for order 1" in billing.out.read_text())
        customer.wait_until("to verify", lambda: "verified order.created 99" in customer.out.read_text())
        assert repository in (shop.folder / "go.sum").read_text()
