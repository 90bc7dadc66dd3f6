"""One worker of each program, each for a consumer of its own. They all meet a fault at once, which saves waiting."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .consumer import Consumer, Event
from .process import Process, wait_for
from .programs import Program
from .service import Service


@dataclass(frozen=True)
class Member:
    program: Program
    consumer: Consumer
    worker: Process

    def log(self) -> str:
        return self.worker.log.read_text()


class Fleet:
    def __init__(self, members: Sequence[Member]) -> None:
        self.members = members

    def having(self, feature: str) -> Fleet:
        return Fleet([member for member in self.members if feature not in member.program.lacks])

    def publish(self, *events: Event) -> None:
        """Each consumer gets a copy of each event. `Event.copy_for` gives it again."""
        for member in self.members:
            member.consumer.publish(*(event.copy_for(member.consumer) for event in events))

    def wait_until(self, what: str, condition: Callable[[Member], object]) -> None:
        for member in self.members:
            try:
                wait_for(f"{member.program.name} {what}", lambda: condition(member))  # noqa: B023
            except AssertionError as error:
                error.add_note(member.log()[-3000:])
                raise

    def wait_for_effects(self, *events: Event) -> None:
        def has_all(member: Member) -> bool:
            copies = [event.copy_for(member.consumer) for event in events]
            return len({effect.event_id for effect in member.consumer.effects(*copies)}) == len(copies)

        self.wait_until(f"to handle {len(events)} events", has_all)

    def wait_for_calls(self, *events: Event) -> None:
        for member in self.members:
            for event in events:
                member.consumer.wait_for_call(event.copy_for(member.consumer))

    def open_connections(self, count: int, kind: str = "plain") -> None:
        """Lets each worker run so many handlers at once, whose connections are then idle."""
        gate = self.members[0].consumer.gate()
        self.publish(*(events := [Event(f"warm-{n}", {"hold": str(gate)}, kind) for n in range(count)]))
        self.wait_for_calls(*events)
        gate.touch()
        self.wait_for_effects(*events)

    def failing(self, expectation: Callable[[Member], object]) -> list[str]:
        """Returns the names of the programs that do not meet it."""
        return [member.program.name for member in self.members if not expectation(member)]


@contextlib.contextmanager
def started(
    service: Service, programs: Sequence[Program], variables: Mapping[str, str] | None = None, **options: Any
) -> Iterator[Fleet]:
    with contextlib.ExitStack() as cleanup:
        members = []
        for program in programs:
            consumer = cleanup.enter_context(contextlib.closing(Consumer(service, "fleet")))
            worker = consumer.start(program, wait=False, variables=variables, **options)
            members.append(Member(program, consumer, worker))
        yield Fleet(members)


@contextlib.contextmanager
def working(
    service: Service, programs: Sequence[Program], variables: Mapping[str, str] | None = None, **options: Any
) -> Iterator[Fleet]:
    """Like `started`, and waits until each worker has handled an event."""
    with started(service, programs, variables, **options) as fleet:
        fleet.wait_until("to declare its types", lambda member: member.consumer.types())
        fleet.publish(first := Event("first"))
        fleet.wait_for_effects(first)
        yield fleet
