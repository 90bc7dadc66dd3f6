from collections.abc import Iterator
from contextlib import closing

import pytest
from rig.consumer import Consumer
from rig.programs import Program, available, registered
from rig.service import Service, Setup, running


@pytest.fixture(scope="session")
def service() -> Iterator[Service]:
    with running(Setup()) as service:
        yield service


@pytest.fixture(scope="session")
def node() -> None:
    """Skips the test if Node is missing or too old."""
    if obstacle := registered()["pg"].obstacle():
        pytest.skip(obstacle)


def marks_of(program: Program) -> list[pytest.MarkDecorator]:
    return [pytest.mark.long] if program.is_long else []


@pytest.fixture(scope="module", params=[pytest.param(name, marks=marks_of(one)) for name, one in registered().items()])
def program(request: pytest.FixtureRequest) -> Program:
    program = registered()[request.param]
    if obstacle := program.obstacle():
        pytest.skip(f"{program.name}: {obstacle}")
    return program


@pytest.fixture(scope="session")
def programs(request: pytest.FixtureRequest) -> list[Program]:
    """For tests that wait for seconds, and so run all programs at once. WALJET_ADAPTERS=pg,django chooses some."""
    return available(long=request.config.getoption("--long"))


@pytest.fixture(scope="session")
def libraries(programs: list[Program], request: pytest.FixtureRequest) -> list[Program]:
    """For code that the adapters of a language share. The short form takes only the first adapter of each."""
    first = {program.folder: program for program in reversed(programs)}
    return [program for program in programs if request.config.getoption("--long") or program == first[program.folder]]


@pytest.fixture
def consumer(service: Service) -> Iterator[Consumer]:
    """A new consumer that has no worker yet."""
    with closing(Consumer(service, "own")) as consumer:
        yield consumer
