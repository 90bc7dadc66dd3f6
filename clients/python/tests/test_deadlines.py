"""A task's thread goes on while the event loop gives up the tasks that are late."""

import asyncio
import threading
from contextlib import contextmanager

from rig.dispatcher import until
from rig.process import PATIENCE

import waljet
from waljet import _task
from waljet._claims import ClaimHealth
from waljet._runner import Runner
from waljet._threads import Threads


class SlowClaims(waljet.Adapter):
    """Each claim waits for its connection until the test lets it succeed."""

    def __init__(self):
        self.waiting = []
        self.on_giving_up = lambda: None

    @contextmanager
    def transaction(self):
        self.waiting.append(succeeds := threading.Event())
        assert succeeds.wait(PATIENCE)
        yield None

    def execute(self, tx, sql):
        pass

    def pool_usage(self):
        """The worker asks for this when it gives a task up."""
        self.on_giving_up()


def test_a_claim_that_succeeds_at_its_deadline_is_no_timeout_of_the_handler(monkeypatch):
    monkeypatch.setattr(_task, "DATABASE_PATIENCE", 0)
    database, has_begun, may_end = SlowClaims(), threading.Event(), threading.Event()
    worker = waljet.Worker("billing", database)

    @worker.on("order.created")
    def bill(event, tx):
        has_begun.set()
        assert may_end.wait(PATIENCE)

    def let_the_claims_succeed():
        for claim in database.waiting:
            claim.set()
        assert has_begun.wait(PATIENCE)

    async def outcomes():
        threads = Threads("billing", keep=0)
        runner = Runner(2, threads, on_answers=lambda: None)
        consumer = _task.Consumer("billing", database, inbox=False, claims=ClaimHealth("billing"), loop=None)
        [handler] = worker._handlers
        events = [waljet.Event(id=id, type="order.created") for id in "ab"]
        runner.add([_task.Task(consumer, event.id, "ticket", handler, [event]) for event in events])
        await until(lambda: len(database.waiting) == 2)

        # Both claims are late. While the first task is given up, the other one reaches its handler.
        database.on_giving_up = let_the_claims_succeed
        runner.check_deadlines(was_blocked=False)
        may_end.set()
        await until(lambda: runner.is_idle)
        answers, _, _ = runner.take_answers(room=100)
        return [answer["outcome"] for answer in answers]

    assert asyncio.run(outcomes()) == ["returned", "done"]
