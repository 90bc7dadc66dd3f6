"""One machine with PostgreSQL, NATS, waljet and the workers, which loses its power."""

import json
import re
import time

from ..process import PATIENCE, free_port, wait_for
from ..servers import program
from ..year.checks import ORDERS, UNFINISHED
from ..year.cluster import Cluster
from . import checks, stream
from .disk import Disk
from .processes import kill_at_once
from .site import CREATE_DATABASE, Site

# nats-server writes the index of a stream every 120 to 150 s.
SHORTEST_INDEX_INTERVAL, INDEX_INTERVAL = 120, 150
# The seconds after which an operator repairs a hole that stops a reader. The leases of before the cut end earlier.
OPERATOR_WAITS = 60
# With mmap, the shared memory of the killed server is in its folder, and not left on the machine.
POSTGRES = ("fsync=on", "dynamic_shared_memory_type=mmap")
PASSED = """
    SELECT (SELECT stream_sequence::bigint FROM waljet.checkpoint),
           (SELECT min(done_to) FROM waljet.consumer_position),
           (SELECT head FROM waljet.delivery)"""


class Machine:
    def __init__(self, site: Site) -> None:
        self.repairs = 0
        """How often events did not flow again without a person."""
        self._site, self._disk = site, Disk(site.folder, site.cleanup)
        site.home = self._disk.path
        self._postgres = Cluster(site.home, program("WALJET_PG_BIN"), site.cleanup)
        self._postgres.create("logical")
        self._postgres.start(free_port(), *POSTGRES)
        self._postgres.sql(*CREATE_DATABASE)
        site.install(self._postgres.url("shop", "shop"))
        checks.has_recovered(site)
        self._disk.write_back()

    def cut_in_a_rush(self) -> None:
        with self._site.writers.rush(20):
            self._cut()
        self._boot()

    def cut_after_a_write_back(self) -> None:
        with self._site.writers.rush(20):
            self._disk.write_back()
        self.cut_in_a_rush()

    def cut_after_the_index(self, seconds: float) -> None:
        """ext4 writes a replaced file at once. So the index gets to the disk, and the messages in it may not."""

        def written_at() -> list[int]:
            return [file.stat().st_mtime_ns for file in self._site.home.glob(f"**/{stream.NAME}/msgs/index.db")]

        first = wait_for("NATS to write its index", written_at, INDEX_INTERVAL + PATIENCE)

        def is_overwritten() -> bool:
            # Several events a second keep the saved positions behind the index, which an immediate cut is to meet.
            if not seconds and time.time() > max(first) / 1e9 + SHORTEST_INDEX_INTERVAL - 2:
                self._site.publish()
            return written_at() != first

        wait_for("NATS to overwrite its index", is_overwritten, INDEX_INTERVAL + PATIENCE)
        self._disk.commit_journal()
        time.sleep(seconds)
        with self._site.writers.rush(2 if seconds else 0):
            self._cut()
        self._boot()

    def end_of_hole(self) -> int:
        """Returns the last empty sequence of a shared stream, or 0."""
        ids = {} if self._site.is_serve else stream.ids(self._site.nats.url)
        return max((sequence for sequence, id in ids.items() if not id), default=0)

    def run_printed_repair(self) -> None:
        report = self._site.waljet("status", code=4)
        printed = [found for found in re.findall(r"waljet (repair(?: --[a-z-]+)+)", report) if "--replace" in found]
        assert printed, report
        self._site.note(f"    waljet {printed[0]}")
        with self._site.stopped():
            self._site.waljet(*printed[0].split())

    def _cut(self) -> None:
        site = self._site
        site.check_running()
        processes = site.processes + ([] if site.is_serve else site.nats.servers)
        kill_at_once(self._postgres.pid, *(process.pid for process in processes))
        for process in processes:
            process.wait()
        self._postgres.crash()
        self._disk.lose_power()

    def _boot(self) -> None:
        site = self._site
        self._postgres.start(self._postgres.port, *POSTGRES)
        [passed] = site.sql(PASSED)
        if not site.is_serve:
            site.nats.servers[0].start()
            site.nats.servers[0].wait_until("to be healthy", site.nats.healthy)
            state = stream.info(site.nats.url).state
            site.note(f"    NATS has {state.messages} of {state.last_seq}; checkpoint, workers, webhooks: {passed}")
        for process in site.processes:
            process.start()
        # The hole is looked at last, because reading it would show NATS a damage that waljet has to find by itself.
        if not site.is_serve and not self._flows_again() and self.end_of_hole() > min(passed):
            self.repairs += 1
            self.run_printed_repair()

    def _flows_again(self) -> bool:
        site, deadline = self._site, time.monotonic() + OPERATOR_WAITS
        site.writers.commit(2)
        [(last,)] = site.sql("SELECT max(number) FROM event")
        orders = {id for id, _, _ in site.sql(ORDERS, last)}
        while time.monotonic() < deadline:
            arrived = {json.loads(body)["data"]["id"] for _, body in list(site.target.requests)}
            if orders <= arrived and not site.sql(UNFINISHED, last):
                return True
            time.sleep(1)
        return False
