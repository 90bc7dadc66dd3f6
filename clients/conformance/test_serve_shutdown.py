"""The graceful shutdown of `waljet serve`: through any wrapper, whoever gets SIGTERM, and however often."""

import contextlib
import itertools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from rig.process import wait_for
from rig.programs import CLIENTS, UV, registered
from rig.serve import Installation, Instance, installed

INSERT = "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload) VALUES (%s, %s, %s, %s, %s)"
WRAPPERS = {
    "none": "{worker}",
    "sh": "sh -c 'true && {worker}; true'",
    "npm": "npm run --prefix {folder} --no-update-notifier worker",
    "uv": "uv run --offline --no-project --no-cache {worker}",
    "trap": "bash -c 'trap true TERM; {worker}; true'",
    "forward": """sh -c '{worker} & trap "kill $!; exit 0" TERM; wait'""",
}
LANGUAGES = {"python": "psycopg", "node": "pg", "go": "go-pgx"}
# Without this variable, a second signal aborts a library. It then stands for a worker that knows nothing of `serve`.
AS_UNAWARE = ["env", "-u", "SUPERVISED_BY_WALJET"]
# For so many seconds, a handler continues after the last signal. A signal that must not come would come in this time.
REMAINING_WORK = 0.7

TABLE = [
    *itertools.product(WRAPPERS, ["main", "all"], [1, 2], LANGUAGES),
    *itertools.product(WRAPPERS, ["main"], [2], ["unaware-python", "unaware-node"]),
    *itertools.product(["none", "sh"], ["all"], [1], ["unaware-python", "unaware-node"]),
]
SHORT_FORM = [
    ("sh", "all", 2, "python"),
    ("sh", "main", 2, "go"),
    ("npm", "all", 2, "node"),
    ("trap", "main", 1, "go"),
    ("none", "all", 1, "unaware-python"),
]


def with_marks(row: tuple[object, ...]) -> object:
    # The long form has over a hundred rows, which mostly wait.
    return pytest.param(*row, marks=[] if row in SHORT_FORM else [pytest.mark.long, pytest.mark.independent])


@pytest.fixture(scope="module")
def shop() -> Iterator[Installation]:
    with installed(has_slot=False) as shop:
        shop.variables["PATH"] += os.pathsep + os.environ["PATH"]
        shop.sql("ALTER TABLE effect ADD event_id text, ADD worker text, ADD attempt int, ADD batch int, ADD seen text")
        yield shop


@pytest.fixture(scope="module")
def uv(shop: Installation) -> None:
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", "--target", shop.folder / "uv", UV], check=True)
    shop.variables["PATH"] += f"{os.pathsep}{shop.folder}/uv/bin"


@contextlib.contextmanager
def serving(shop: Installation, *command: str, **variables: str) -> Iterator[Instance]:
    serve = shop.serve(["--", *command], **variables)
    try:
        yield serve
        wait_for("all of its processes to end", lambda: not serve.processes())
    finally:
        serve.kill()


def command_of(wrapper: str, language: str, folder: Path) -> list[str]:
    kind, _, name = language.rpartition("-")
    program = registered()[LANGUAGES[name]]
    if obstacle := program.obstacle() or (wrapper == "npm" and registered()["pg"].obstacle()):
        pytest.skip(obstacle)
    prefix = AS_UNAWARE if kind == "unaware" else []
    script = folder / "worker"
    script.write_text(
        f"#!/bin/sh\ncd {shlex.quote(str(program.folder))}\nexec {shlex.join([*prefix, *program.command])}\n"
    )
    script.chmod(0o700)
    (folder / "package.json").write_text(json.dumps({"scripts": {"worker": "./worker"}}))
    return shlex.split(WRAPPERS[wrapper].format(worker=script, folder=folder))


def terminate(serve: Instance, whom: str) -> None:
    for process in [serve.pid, *(serve.processes() if whom == "all" else [])]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(process, signal.SIGTERM)


@pytest.mark.parametrize(("wrapper", "whom", "times", "language"), [with_marks(row) for row in TABLE])
def test_running_handlers_finish_and_no_process_is_left(
    shop: Installation,
    request: pytest.FixtureRequest,
    tmp_path: Path,
    wrapper: str,
    whom: str,
    times: int,
    language: str,
) -> None:
    """All rows have one consumer, so a repeated call would also show in the next row."""
    if wrapper == "uv":
        request.getfixturevalue("uv")
    name, gate = request.node.name, tmp_path / "gate"
    variables = {
        "WORKER_CONSUMER": "mail",
        "WORKER_NAME": name,
        "WORKER_OPTIONS": json.dumps({"concurrency": 4}),
        "WORKER_HANDLERS": json.dumps([{"on": "job.plain"}, {"on": "job.mail", "transaction": False}]),
    }
    # The first handler ends when its worker has the signal.
    held = {"hold": str(gate), "answer": True}
    events = {str(uuid.uuid4()): event for event in [("plain", {"lasts": True}), ("plain", held), ("mail", held)]}
    with serving(shop, *command_of(wrapper, language, tmp_path), **variables) as serve, contextlib.ExitStack() as end:
        end.callback(gate.touch)

        def calls() -> list[str]:
            return sorted(line.split()[1] for line in serve.out.read_text().splitlines() if line.startswith("call "))

        def effects() -> list[str]:
            return sorted(id for (id,) in shop.sql("SELECT event_id FROM effect WHERE worker = %s", [name]))

        serve.wait_until("to lead", serve.leads)
        for id, (kind, orders) in events.items():
            shop.sql(INSERT, [id, "job", id, kind, json.dumps(orders)])
        serve.wait_until("to call the handlers", lambda: set(events) <= set(calls()))
        terminate(serve, whom)
        serve.wait_until("to stop its worker", effects)
        if times == 2:
            terminate(serve, whom)
        time.sleep(REMAINING_WORK)
        assert serve.exit_code is None
        gate.touch()
        assert serve.wait() == 0
        assert calls() == effects() == sorted(events)


@pytest.mark.parametrize("wrapper", ['"$@" | cat', 'setsid --wait "$@"; true'])
def test_a_subprocess_gets_no_signal_and_a_second_ctrl_c_ends_all(shop: Installation, wrapper: str) -> None:
    # An unbuffered print writes the end of the line separately, and the signal could come in between.
    worker = r"""
import os, signal, subprocess
child = subprocess.Popen(["sleep", "600"])
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"signalled\n"))
os.write(1, b"started\n")
print("the subprocess has ended with", child.wait())
"""
    with serving(shop, "sh", "-c", wrapper, "sh", sys.executable, "-uc", worker) as serve:
        serve.wait_until("to start its command", serve.out.read_text)
        serve.signal(signal.SIGINT)
        serve.wait_until("to pass the signal on", lambda: "signalled" in serve.out.read_text())
        time.sleep(REMAINING_WORK)
        assert (serve.exit_code, serve.out.read_text()) == (None, "started\nsignalled\n")
        serve.signal(signal.SIGINT)
        serve.wait()


def test_a_leftover_that_catches_the_signal_and_stays_is_killed(shop: Installation) -> None:
    worker = "import socket, subprocess, sys; connection = socket.socket(); subprocess.run(sys.argv[1:])"
    leftover = "import signal, time; signal.signal(signal.SIGTERM, lambda *_: None); print('started'); time.sleep(600)"
    with serving(shop, sys.executable, "-c", worker, sys.executable, "-uc", leftover) as serve:
        serve.wait_until("to start its command", serve.out.read_text)
        assert serve.stop() == 0


def test_the_command_gets_every_variable_but_that_of_systemd(shop: Installation, tmp_path: Path) -> None:
    given = {"app.mode": "a b", "my-key": "1", "2FA": "on", "IFS": ",", "PPID": "x"}
    with serving(shop, "env", NOTIFY_SOCKET=str(tmp_path / "none"), **given) as serve:
        assert serve.wait() == 0
        seen = dict(line.partition("=")[::2] for line in serve.out.read_text().splitlines())
        assert {name: seen.get(name) for name in [*given, "NOTIFY_SOCKET"]} == given | {"NOTIFY_SOCKET": None}


def test_a_command_that_is_no_program_ends_as_in_a_shell(shop: Installation, tmp_path: Path) -> None:
    script = tmp_path / "without-first-line"
    script.write_text("sleep 600 & exit 7\n")
    script.chmod(0o700)
    for command, code in (script, 7), (tmp_path / "missing", 127):
        with serving(shop, str(command)) as serve:
            assert serve.wait() == code


@pytest.mark.parametrize("whom", ["serve", "worker"])
def test_the_two_workers_of_the_manual_share_events_and_end_together(
    shop: Installation, tmp_path: Path, whom: str
) -> None:
    page = (CLIENTS.parent / "docs/workers/deployment.md").read_text()
    [line] = re.findall(r"^waljet serve -- (bash .*)$", page, re.MULTILINE)
    script, pids, name = tmp_path / "noted", tmp_path / "pids", f"pair_{whom}"
    script.write_text(f"echo $$ >> {pids}\nexec {shlex.join(command_of('none', 'python', tmp_path))}\n")
    variables = {
        "WORKER_CONSUMER": name,
        "WORKER_NAME": name,
        "WORKER_OPTIONS": json.dumps({"concurrency": 1}),
        "WORKER_HANDLERS": json.dumps([{"on": f"{name}.due"}]),
    }
    ids = sorted(str(uuid.uuid4()) for _ in range(2))
    with serving(shop, *shlex.split(line.replace("python worker.py", f"sh {script}")), **variables) as serve:
        serve.wait_until("to lead", serve.leads)
        # Each handler occupies its worker until that has the signal.
        for id in ids:
            shop.sql(INSERT, [id, name, id, "due", json.dumps({"lasts": True})])
        serve.wait_until("to call both workers", lambda: all(id in serve.out.read_text() for id in ids))
        os.kill(serve.pid if whom == "serve" else int(pids.read_text().split()[0]), signal.SIGTERM)
        assert serve.wait() == (0 if whom == "serve" else 1)
    assert sorted(id for (id,) in shop.sql("SELECT event_id FROM effect WHERE worker = %s", [name])) == ids
