"""A long job that can no longer finish its event is told to stop."""

from contextlib import ExitStack, closing
from signal import SIGTERM

from rig.consumer import Consumer, Event
from rig.process import wait_for
from rig.programs import Program
from rig.service import Setup, running

RESET = """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"""


def test_a_long_job_is_told_to_stop_after_a_reset_of_all_connections(programs: list[Program]) -> None:
    # The adapters of a library have no part in this.
    libraries = {program.folder: program for program in reversed(programs) if "no-transaction" not in program.lacks}
    with running(Setup()) as service, ExitStack() as stack:
        jobs: dict[Consumer, Event] = {}
        for program in libraries.values():
            consumer = stack.enter_context(closing(Consumer(service, program.name)))
            # With one slot, the second call shows that the first one has ended.
            consumer.start(program, kinds=["mail"], limits={"mail": {"timeout": 3600}}, concurrency=1)
            jobs[consumer] = Event("export", {"lasts": True, "answer": True}, "mail")
            consumer.publish(jobs[consumer])
        for consumer, job in jobs.items():
            consumer.wait_for_call(job)

        service.sql(RESET)

        wait_for("second calls", lambda: all(consumer.calls()[job.id] >= 2 for consumer, job in jobs.items()))
        for consumer, job in jobs.items():
            assert consumer.effects() == [], "the second call was told to stop, too"
            consumer.workers[0].signal(SIGTERM)
            assert [effect.attempt for effect in consumer.wait_for_effects(job)] == [1]
