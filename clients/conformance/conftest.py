from collections.abc import Iterator
from contextlib import closing

import pytest
from rig.consumer import Consumer
from rig.programs import Program, registered
from rig.service import Service, Setup, running


@pytest.fixture(scope="session")
def service() -> Iterator[Service]:
    with running(Setup()) as service:
        yield service


@pytest.fixture(scope="module", params=registered())
def program(request: pytest.FixtureRequest) -> Program:
    program = registered()[request.param]
    if obstacle := program.obstacle():
        pytest.skip(f"{program.name}: {obstacle}")
    return program


@pytest.fixture
def consumer(service: Service) -> Iterator[Consumer]:
    """A new consumer that has no worker yet."""
    with closing(Consumer(service, "own")) as consumer:
        yield consumer
