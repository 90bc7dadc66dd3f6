"""Puts the load of a shape on a stage, and checks its effects."""

import contextlib
import itertools
import json
import time
from dataclasses import asdict

from rig.process import wait_for

from shapes import Shape
from stage import Sample, Stage

# Payloads of about 200 bytes, as in the other parts.
PUBLISH = """
WITH event AS MATERIALIZED (
    SELECT *, jsonb_build_object('aggregate', consumer || '/' || aggregate, 'number', number, 'fails', fails,
        'note', repeat('x', 135)) AS payload
    FROM jsonb_to_recordset(%s::jsonb) AS given (
        number integer, type text, aggregate text, tenant text, consumer integer, fails boolean, is_timer boolean)
), inserted AS (
    INSERT INTO outbox (aggregate_type, event_type, aggregate_id, tenant_id, payload)
    SELECT split_part(type, '.', 1), split_part(type, '.', 2), aggregate, tenant, payload FROM event WHERE NOT is_timer
)
SELECT count(waljet.schedule(type, aggregate, clock_timestamp() + interval '0.5 s', payload, replace => true,
    tenant_id => tenant))
FROM event WHERE is_timer"""

WAITING_TIMERS = """
SELECT count(waljet.schedule('reminder.due', n, now() + interval '1 day' + n * interval '1 s'))
FROM generate_series(1, %s::integer) n"""

ARE_SERVED = """
SELECT (SELECT count(*) FROM waljet.consumer_declaration) >= %s AND (SELECT count(*) FROM waljet.consumer) >= %s"""

# The number of effects, of different ones, and of those that came before an earlier event of their aggregate.
EFFECTS = """
SELECT count(*), count(DISTINCT number), count(*) FILTER (WHERE number < before)
FROM (SELECT number, lag(number) OVER (PARTITION BY aggregate ORDER BY n) AS before FROM effect) effects"""

# The last percent of a backlog would only measure the pauses of its last retries.
TIMED_SHARE = 0.99
TIME_OF_SHARE = """
SELECT extract(epoch FROM percentile_disc(%s) WITHIN GROUP (ORDER BY pg_xact_commit_timestamp(xmin)) - %s)
FROM effect WHERE n > %s"""

SETTINGS = ("track_commit_timestamp=on",)


class Load:
    """The workers of a shape, in one process. The stage needs `SETTINGS`."""

    def __init__(self, stage: Stage, shape: Shape, cleanup: contextlib.ExitStack) -> None:
        self.stage, self._sql, self._events = stage, stage.service.sql, shape.events()
        self._sql(WAITING_TIMERS, [shape.waiting_timers])
        plan = stage.service.folder / "plan.json"
        plan.write_text(json.dumps({"connections": shape.connections, "workers": list(map(asdict, shape.workers))}))
        self.workers = stage.start_command("workers", ["node", "planned.ts", str(plan)])
        cleanup.callback(self.workers.kill)
        declared = len({worker.consumer for worker in shape.workers})
        served = len({worker.consumer for worker in shape.workers if worker.runs})
        self.workers.wait_until("to be served", lambda: self._sql(ARE_SERVED, [declared, served])[0][0])

    def publish(self, events: int) -> None:
        """Commits the next events in one transaction."""
        chosen = enumerate(itertools.islice(self._events, events), self.stage.published)
        self._sql(PUBLISH, [json.dumps([vars(event) | {"number": number} for number, event in chosen])])
        self.stage.published += events

    def drain(self, events: int) -> Sample:
        """Commits a backlog at once. The time runs from that commit, and the CPU counts until the last effect."""
        first = self.stage.effects()
        self.publish(events)
        [(began,)], used = self._sql("SELECT now()"), self.stage.cpu_seconds_of_parts([self.workers])
        self.wait_for_effects()
        now_used = self.stage.cpu_seconds_of_parts([self.workers])
        [(seconds,)] = self._sql(TIME_OF_SHARE, [TIMED_SHARE, began, first])
        return Sample.of(events, float(seconds) / TIMED_SHARE, used, now_used)

    def trickle(self, rate: int, seconds: float) -> None:
        """Commits single events at a steady rate, and waits for their effects."""
        began = time.monotonic()
        for number in range(int(rate * seconds)):
            time.sleep(max(0, began + number / rate - time.monotonic()))
            self.publish(1)
        self.wait_for_effects()

    def wait_for_effects(self) -> None:
        def are_there() -> bool:
            assert self.workers.exit_code is None, f"the workers have ended:\n{self.workers.log.read_text()[-3000:]}"
            # The first count is cheap, and the second is exact.
            last = self.stage.effects()
            return last >= self.stage.published and self.stage.committed_effects(0, last) >= self.stage.published

        wait_for("the effects", are_there, patience=1800)

    def check(self) -> None:
        [(effects, different, early)] = self._sql(EFFECTS)
        assert different == self.stage.published, f"{self.stage.published - different} effects are lost"
        assert effects == different, f"{effects - different} effects are repeated"
        assert early == 0, f"{early} effects are out of order"
