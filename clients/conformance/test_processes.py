"""Handlers that hang, workers that are blocked, and signals. All adapters meet each fault at once."""

import signal
import time

from rig.consumer import Event
from rig.fleet import Member, working
from rig.programs import Program
from rig.service import Service

# In seconds: longer than the dispatcher waits for a worker, unless the worker asks for more.
FREEZE = 9


def having(programs: list[Program], feature: str) -> list[Program]:
    return [program for program in programs if feature not in program.lacks]


def test_a_worker_whose_handlers_hang_goes_on_or_is_not_alive_and_sigterm_ends_its_process(
    service: Service, programs: list[Program]
) -> None:
    """Each process also has a server, which would keep it alive. One test has both, to start the programs once."""
    with working(service, having(programs, "timeout"), {"WORKER_SERVER": "1"}, concurrency=2, attempts=1) as fleet:
        never = str(service.folder / "never")
        fleet.publish(*(hanging := [Event(f"hangs-{n}", {"hang": never}, "hurried") for n in range(2)]))
        for member in fleet.members:
            for event in hanging:
                assert (
                    "ran for more than" in member.consumer.wait_for_dead_letter(event.copy_for(member.consumer)).reason
                )
        fleet.publish(other := Event("other"))

        def goes_on_or_says_so(member: Member) -> object:
            return (
                member.consumer.effects(other.copy_for(member.consumer)) or "not alive" in member.worker.out.read_text()
            )

        fleet.wait_until("to handle another event, or to say that it cannot", goes_on_or_says_so)

        fleet = fleet.having("server")
        for member in fleet.members:
            member.worker.signal(signal.SIGTERM)
        assert fleet.failing(lambda member: member.worker.wait() == -signal.SIGTERM) == []


def test_a_worker_may_be_silent_for_as_long_as_it_has_said(service: Service, libraries: list[Program]) -> None:
    """A frozen process stands for a handler that keeps the GIL, or blocks the event loop."""
    with working(service, having(libraries, "silence"), max_silence=300, timeout=300) as fleet:
        gate = service.folder / "after-the-silence"
        fleet.publish(event := Event("report", {"hold": str(gate)}))
        fleet.wait_until(
            "to call the handler", lambda member: member.consumer.calls()[event.copy_for(member.consumer).id]
        )
        for member in fleet.members:
            member.worker.signal(signal.SIGSTOP)
        # Its task arrives while the worker cannot say that it has it.
        fleet.publish(meanwhile := Event("meanwhile"))
        time.sleep(FREEZE)
        gate.touch()
        for member in fleet.members:
            member.worker.signal(signal.SIGCONT)
        fleet.wait_for_effects(event, meanwhile)
        assert fleet.failing(lambda member: set(member.consumer.calls().values()) == {1}) == []
