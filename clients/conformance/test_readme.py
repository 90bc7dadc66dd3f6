"""The README and the relay's first pages, typed as they are. Only addresses and the path of the clone are replaced."""

import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig.process import environment, free_port
from rig.programs import CLIENTS
from rig.servers import Nats, Postgres, program, temporary_folder
from rig.terminal import Terminal

ROOT = CLIENTS.parent
README = (ROOT / "README.md").read_text()
RELAY = README.split("\n## The relay\n")[1].split("\n## ")[0]
WORKERS = (ROOT / "docs/workers/tutorial.md").read_text().split("\n## Your first worker\n")[1].split("\n## ")[0]

# Rust, and a C compiler with its binutils. Some settings of cargo fetch with git.
COMPILERS = ["cargo", "rustc", "cc", "as", "ld", "ar", "git"]

# Both ways to read a stream's only event again, with their output.
READ_AGAIN = """
```sh
waljet seek --lsn 0/0 --consumer mine --yes
```
```text
sequence  1
event     7725338141108826111:1:0/1EFB738:0, committed 2026-12-31T05:37:32.594146Z
consumer  mine, new, begins there
```
```sh
waljet replay --from-lsn 0/0 --yes
```
```text
from    the journal
events  1 (fewer if rows are gone)
to      stream OUTBOX, subjects outbox.>
```
"""


class Machine:
    """The servers and programs that a reader has."""

    def __init__(self, folder: Path, cleanup: contextlib.ExitStack, *, installed: Path | None, nats: Path) -> None:
        """Without an `installed` program, it has the one of this run, and the Python of the tests stands for pip."""
        self._folder, self._cleanup, self._uses_pip = folder, cleanup, installed is not None
        self._postgres = Postgres(folder, program("WALJET_PG_BIN"), from_template=True)
        cleanup.callback(self._postgres.crash)
        self._nats = Nats(folder, nats)
        cleanup.callback(self._nats.kill)
        self.sql("CREATE DATABASE shop", "CREATE DATABASE billing", database="postgres")
        tools = only(folder / "bin", ["sh", "cat"])
        (tools / "waljet").symlink_to(installed or program("WALJET_PROGRAM"))
        (tools / "nats-server").symlink_to(nats)
        (tools / "python3").symlink_to(Path(sys.executable).resolve())

    def sql(self, *statements: str, database: str = "shop") -> list[tuple[object, ...]]:
        """Returns the rows of the last statement."""
        with psycopg.connect(self._postgres.url(database=database), autocommit=True) as connection:
            *_, last = (connection.execute(statement.encode()) for statement in statements)
            return last.fetchall() if last.description else []

    def follow(self, page: str) -> Terminal:
        variables = {
            "PATH": str(self._folder / "bin"),
            # The default on a real terminal.
            "WALJET_LOG__FORMAT": "text",
            # The default ports may belong to somebody else.
            "WALJET_ADMIN__LISTEN": f"127.0.0.1:{free_port()}",
            "NATS_URL": f"nats://127.0.0.1:{free_port()}",
        }
        terminal = Terminal(self._folder / "project", variables, self._cleanup)
        if not self._uses_pip:
            page = re.sub(r"^python3 -m venv .*", f"export PYTHONPATH={CLIENTS}/python/src", page, flags=re.MULTILINE)
            (terminal.folder / ".venv").symlink_to(sys.prefix)
        page = page.replace("localhost:5432", f"127.0.0.1:{self._postgres.port}")
        terminal.follow(page.replace("nats://localhost:4222", self._nats.url).replace("/path/to/clone", str(ROOT)))
        return terminal


def only(folder: Path, names: list[str]) -> Path:
    """Makes a folder for PATH that has only these programs."""
    folder.mkdir()
    for name in names:
        (folder / name).symlink_to(shutil.which(name) or pytest.skip(f"there is no {name}"))
    return folder


@contextlib.contextmanager
def new_machine(*, installed: Path | None = None, nats: str = "WALJET_NATS_SERVER") -> Iterator[Machine]:
    with temporary_folder() as folder, contextlib.ExitStack() as cleanup:
        yield Machine(folder, cleanup, installed=installed, nats=program(nats))


def quickstart(title: str) -> str:
    """Returns one section of the quickstart."""
    return (ROOT / "docs/relay/quickstart.md").read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]


def subjects_in(terminal: Terminal) -> list[str]:
    return [line.split()[0] for line in terminal.lines() if line.startswith("outbox.")]


def check_relay(machine: Machine) -> None:
    terminal = machine.follow(RELAY)
    assert subjects_in(terminal) == ["outbox.order.created", "outbox.order.paid", "outbox.order.paid"]
    terminal.stop_jobs()
    terminal.enter(*re.findall(r"`(waljet slot drop .*?)`", RELAY))
    assert not machine.sql("TABLE pg_replication_slots")


def check_worker(machine: Machine) -> None:
    machine.follow(WORKERS).stop_jobs()
    assert machine.sql("TABLE invoice", database="billing") == [(1, 99)]


def test_the_relay_publishes_to_a_plain_client_and_replays_from_its_position() -> None:
    with new_machine() as machine:
        check_relay(machine)


# The README leads to the nats-server of the system, which can be the oldest that waljet supports.
@pytest.mark.parametrize("nats", ["WALJET_NATS_SERVER", "WALJET_OLD_NATS_SERVER"])
def test_the_same_commands_keep_the_unread_events_of_an_existing_slot(nats: str) -> None:
    with new_machine(nats=nats) as machine:
        machine.sql(
            subprocess.check_output([program("WALJET_PROGRAM"), "schema", "outbox"], text=True),
            "CREATE PUBLICATION waljet FOR TABLE outbox",
            "SELECT pg_create_logical_replication_slot('my_slot', 'pgoutput')",
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('old', 1, 'a'), ('old', 2, 'b')",
        )
        # The first output is that of `waljet init` in an empty database.
        terminal = machine.follow(re.sub(r"```text\n.*?```", "", RELAY, count=1, flags=re.DOTALL))
        types = ["old.a", "old.b", "order.created", "order.paid", "order.paid"]
        assert subjects_in(terminal) == [f"outbox.{name}" for name in types]


def test_the_worker_writes_its_invoice() -> None:
    with new_machine(nats="WALJET_OLD_NATS_SERVER") as machine:
        check_worker(machine)


def test_the_quickstart_publishes_an_event_and_leaves_no_slot_behind() -> None:
    section = quickstart("With your own servers")
    with new_machine() as machine:
        terminal = machine.follow(section)
        assert subjects_in(terminal) == ["outbox.order.created"]
        terminal.stop_jobs()
        terminal.enter(*re.findall(r"`(waljet slot drop .*?)`", section))
        assert not machine.sql("TABLE pg_replication_slots")


def test_the_quickstart_takes_over_a_slot_with_its_own_publication() -> None:
    with new_machine() as machine:
        terminal = machine.follow(quickstart("Use an existing replication slot"))
        assert machine.sql("SELECT pubname FROM pg_publication") == [("shop_events",)]
        # The event that was waiting in the slot can be found and replayed like any other.
        terminal.follow(READ_AGAIN)


def test_the_example_consumer_writes_one_invoice_for_each_order_after_a_second_delivery() -> None:
    page = (ROOT / "docs/relay/consuming-events.md").read_text()
    # The partitioned subjects are an alternative configuration, not a step of the example.
    page = re.sub(r"```toml\n.*?```", "", page, flags=re.DOTALL)
    with new_machine() as machine:
        terminal = machine.follow(quickstart("With your own servers") + page)
        reports = [line for line in terminal.lines() if line.startswith(("billed ", "skipped duplicate "))]
        assert {"billed order 42", "skipped duplicate for order 42", "skipped duplicate for order 43"} <= set(reports)
        assert machine.sql("SELECT order_id, total::text FROM invoice ORDER BY n") == [("42", "99.5"), ("43", "25")]
        assert machine.sql("SELECT count(*) FROM inbox") == [(2,)]


def test_the_help_of_run_has_the_commands_of_the_readme() -> None:
    text = subprocess.check_output([program("WALJET_PROGRAM"), "run", "--help"], text=True)
    example = [line.strip().removeprefix("export ") for line in text.partition("\nExample:\n")[2].splitlines()]
    assert example
    assert [line for line in example if line not in RELAY] == []


@pytest.mark.long
def test_rust_and_a_c_compiler_install_the_program_from_a_git_url(tmp_path: Path) -> None:
    """Installs the last commit. The build stays, so that the next run compiles no dependency again."""
    root = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "installed"
    variables = environment() | {
        "PATH": str(only(tmp_path / "bin", COMPILERS)),
        "CARGO_INSTALL_ROOT": str(root),
        "CARGO_TARGET_DIR": str(root / "build"),
    }
    # cargo would take our crates of an earlier commit as fresh, since it expects that sources from git never change.
    for package in root.glob("build/release/build/waljet*"):
        shutil.rmtree(package)
    [command] = re.findall(r"`(cargo install .*?)`", README)
    subprocess.run(command.replace("URL", ROOT.as_uri()).split(), cwd=tmp_path, env=variables, check=True)
    with new_machine(installed=root / "bin/waljet") as machine:
        check_relay(machine)
        check_worker(machine)
