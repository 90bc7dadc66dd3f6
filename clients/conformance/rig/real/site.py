"""The shop of the year on the servers of a scenario, with `waljet run` or `waljet serve`."""

import contextlib
import itertools
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import psycopg

from ..process import Process, free_port, wait_for
from ..programs import CLIENTS
from ..serve import MASTER_KEY, Target
from ..servers import Nats, answers, program
from ..year.shop import HERE as YEAR
from ..year.writers import ORDERS, PAUSE, Writers
from . import stream

FAILOVER_PAGE = "../docs/reference/failover.md"
CREATE_DATABASE = ("CREATE ROLE shop LOGIN REPLICATION", "CREATE DATABASE shop OWNER shop")
PARTS = ("--with", "dispatch,deliver")
SEED = int(os.environ.get("WALJET_SEED", 1))


class Site:
    has_slot = True

    def __init__(self, folder: Path, cleanup: contextlib.ExitStack, mode: str, target: Target | None = None) -> None:
        self.folder, self.cleanup = folder, cleanup
        self.home = folder
        """Where waljet and NATS have their files."""
        self.is_serve, self.keeps_lost_commits = mode == "serve", mode == "run"
        self.lost: set[str] = set()
        """The events in the stream whose commits the database has lost."""
        self.processes: list[Process] = []
        self.target = cleanup.enter_context(target or Target())
        cleanup.callback(self.target.shutdown)
        self._numbers, self._admin = itertools.count(1), f"127.0.0.1:{free_port()}"
        # The writers end after the servers, so that none of them waits for a frozen one.
        self._after_servers = cleanup.enter_context(contextlib.ExitStack())

    def install(self, url: str, *init_flags: str, config: str = "", nats_servers: int = 1) -> None:
        """Starts everything but the database. `waljet serve` needs only the URL."""
        self.url = url
        self.sql((YEAR / "ledger.sql").read_text())
        worker = [sys.executable, str(YEAR / "worker.py")]
        if self.is_serve:
            self._add("serve", program("WALJET_PROGRAM"), "serve", "--", *worker)
        else:
            self.nats = Nats(self.home, program("WALJET_NATS_SERVER"), nats_servers)
            self.cleanup.callback(self.nats.kill)
            (self.home / "waljet.toml").write_text(config)
            self.waljet("init", *PARTS, *init_flags)
            self._add("run", program("WALJET_PROGRAM"), "run", *PARTS)
            self._add("worker", *worker)
        self._open(PAUSE)

    def _open(self, pause_of_writers: float) -> None:
        self.wait_until_ready()
        self.processes[-1].wait_until("to declare its types", lambda: len(self.sql("TABLE waljet.consumer_type")) == 3)
        self.sql("INSERT INTO waljet.public_event_type VALUES ('order.*')")
        self.sql("INSERT INTO waljet.target (name, url, events) VALUES ('acme', %s, '{order.*}')", self.target.url)
        self.sql("SELECT publish('order.changed', aggregate) FROM disputed")
        self.writers = Writers(self._url_of_primary, SEED, pause_of_writers)
        self._after_servers.callback(self.writers.close)
        self.writers.is_paused = False

    def note(self, text: str) -> None:
        """The time is that of waljet's logs."""
        line = f"{datetime.now(UTC).time().isoformat('milliseconds')} {text}"
        print(line)
        with (self.folder / "incidents.txt").open("a") as file:
            print(line, file=file)

    def connect(self) -> psycopg.Connection:
        return psycopg.connect(self._url_of_primary(), autocommit=True)

    def sql(self, statement: str, *values: object) -> list[psycopg.rows.TupleRow]:
        with self.connect() as connection:
            cursor = connection.execute(statement.encode(), values or None)
            return cursor.fetchall() if cursor.description else []

    def publish(self, type: str = "order.changed", delay: str | None = None) -> str:
        """Returns the id of the event. The writers do not use its aggregate, so no timer of theirs overtakes it."""
        with self.connect() as connection:
            connection.execute("SELECT publish(%s, %s, %s)", [type, ORDERS + bool(delay), delay])
            [(id,)] = connection.execute("SELECT id FROM event WHERE number = currval('event_number_seq')")
        return str(id)

    def wait_for_effect(self, id: str) -> None:
        with self.connect() as connection:
            wait_for("an effect", lambda: connection.execute("SELECT FROM effect WHERE event = %s", [id]).rowcount)

    def stored_ids(self) -> dict[int, str | None]:
        return stream.ids(self.nats.url)

    def waljet(self, *arguments: str, code: int = 0) -> str:
        ended, output = self.try_waljet(*arguments)
        assert ended == code, f"waljet {' '.join(arguments)} ended with {ended}:\n{output}"
        return output

    def try_waljet(self, *arguments: str, **more: str) -> tuple[int, str]:
        command = self._start(f"{arguments[0]}-{next(self._numbers)}", program("WALJET_PROGRAM"), *arguments, **more)
        return command.wait(), command.out.read_text() + command.log.read_text()

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        """Stops waljet, and starts it unchanged afterwards. The workers of `waljet run` keep running."""
        service = self.processes[0]
        code, last_words = service.stop(), service.log.read_text()[-1000:]
        # A relay that waits at a hole cannot store the events that it has read.
        assert code == 0 or "[not-drained]" in last_words, last_words
        yield
        service.start()

    def check_running(self) -> None:
        for process in self.processes:
            assert process.exit_code is None, f"{process.name} has ended with {process.exit_code}"

    def wait_until_ready(self) -> None:
        self.processes[0].wait_until("to be ready", lambda: answers(f"http://{self._admin}/readyz"))

    def _url_of_primary(self) -> str:
        return f"{self.url}?target_session_attrs=read-write"

    def _add(self, name: str, *command: str | Path) -> None:
        self.processes.append(self._start(name, *command))

    def _start(self, name: str, *command: str | Path, **more: str) -> Process:
        variables = ({} if self.is_serve else {"NATS_URL": self.nats.url}) | {
            "DATABASE_URL": self.url,
            "PATH": f"{program('WALJET_NATS_SERVER').parent}:/usr/bin:/bin",
            "PYTHONPATH": str(CLIENTS / "python/src"),
            "TMPDIR": str(self.home),
            "WALJET_ADMIN__LISTEN": self._admin,
            "WALJET_DELIVER__MASTER_KEY": MASTER_KEY,
            "WALJET_DELIVER__ALLOW_HTTP": "true",
            "WALJET_DELIVER__ALLOW_NETWORKS": "127.0.0.0/8",
        }
        process = Process(self.folder / name, command, variables=variables | more, folder=self.home)
        self.cleanup.callback(process.kill)
        return process


def new_site(scenario: str, mode: str) -> contextlib.AbstractContextManager[Site]:
    return in_new_folder(f"real-{scenario}-{mode}", lambda folder, cleanup: Site(folder, cleanup, mode))


@contextlib.contextmanager
def in_new_folder[S: Site](name: str, create: Callable[[Path, contextlib.ExitStack], S]) -> Iterator[S]:
    """A failure keeps its folder."""
    folder = Path(tempfile.mkdtemp(prefix=f"waljet-{name}-"))
    folder.chmod(0o755)
    print(f"the logs are in {folder}")
    with contextlib.ExitStack() as removal, contextlib.ExitStack() as cleanup:
        if not os.environ.get("WALJET_KEEP"):
            removal.callback(shutil.rmtree, folder)
        site = create(folder, cleanup)
        try:
            yield site
        except Exception as error:
            removal.pop_all()
            site.note(f"failed: {error}")
            if site.processes:
                site.note(site.try_waljet("status")[1])
            raise
