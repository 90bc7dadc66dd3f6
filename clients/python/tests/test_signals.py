"""Signals and forks. Each test is a program, since it changes its process."""

import os
import subprocess
import sys
from pathlib import Path

from rig.process import PATIENCE

import waljet

# Nobody needs to answer these workers, so their NATS is a port of this process that does not listen.
BEGINNING = """
import multiprocessing, os, signal, socket, sys, threading, time, sqlalchemy, waljet, waljet.sqlalchemy
closed = socket.socket()
closed.bind(("127.0.0.1", 0))
engine = sqlalchemy.create_engine(sys.argv[1].replace("://", "+psycopg://"))
worker = waljet.Worker("w", waljet.sqlalchemy.Database(engine), nats=f"nats://127.0.0.1:{closed.getsockname()[1]}")
worker.on("a.b")(lambda event, tx: None)

def when_it_runs(action):
    def wait():
        while not worker.alive():
            time.sleep(0.01)
        action()
    threading.Thread(target=wait, daemon=True).start()
"""


def output_of(program: str, url: str) -> list[str]:
    variables = os.environ | {"PYTHONPATH": str(Path(waljet.__file__).parents[1])}
    command = [sys.executable, "-u", "-c", BEGINNING + program, url]
    result = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=PATIENCE)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout.splitlines()


def test_a_child_has_not_our_signal_handler_and_the_programs_own_gets_the_signal(url: str) -> None:
    program = """
def act():
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[60])
    child.start()
    child.terminate()
    child.join()
    print("the child ended with", child.exitcode)
    os.kill(os.getpid(), signal.SIGINT)

signal.signal(signal.SIGINT, lambda *_: print("its own handler, worker alive:", worker.alive()))
when_it_runs(act)
worker.run()
"""
    assert output_of(program, url) == ["the child ended with -15", "its own handler, worker alive: False"]


def test_a_forked_process_can_run_the_worker_and_has_its_own_connections(url: str) -> None:
    program = """
def backend():
    with engine.connect() as connection:
        return connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()

def child(inherited):
    print("alive before it runs:", worker.alive())
    when_it_runs(lambda: (print("shares a connection:", backend() in inherited), worker.stop()))
    worker.run()

def act():
    worker_of_parent = worker._session
    while not worker_of_parent.is_declared.is_set():
        time.sleep(0.01)
    process = multiprocessing.get_context("fork").Process(target=child, args=[{backend(), backend()}])
    process.start()
    process.join()
    print("the parent's connection works:", bool(backend()))
    worker.stop()

when_it_runs(act)
worker.run()
"""
    assert output_of(program, url) == [
        "alive before it runs: False",
        "shares a connection: False",
        "the parent's connection works: True",
    ]


def test_under_serve_a_repeated_sigterm_spares_the_clean_up_and_the_process_still_ends(url: str) -> None:
    program = """
os.environ["SUPERVISED_BY_WALJET"] = "1"
timers = []
threading.Timer.start = lambda timer: timers.append(timer)
when_it_runs(lambda: os.kill(os.getpid(), signal.SIGTERM))
worker.run()
signal.raise_signal(signal.SIGTERM)
print("cleaned up")
timers[0].function(*timers[0].args)
print("outlived its time")
"""
    assert output_of(program, url) == ["cleaned up"]
