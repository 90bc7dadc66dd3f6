"""A database in which a test plays the dispatcher, and issues the tickets itself."""

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import psycopg

from .programs import CLIENTS
from .servers import Postgres, program, temporary_folder

Session = psycopg.Connection[Any]

# The numbers of a ticket have their usual lengths, since each digit costs instructions.
OWNER_LOCK = 823190712345678901

TABLES = """
CREATE TABLE effect (n bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, aggregate text, number integer);
CREATE ROLE team; CREATE ROLE worker LOGIN IN ROLE team;
GRANT INSERT ON effect TO worker;
GRANT USAGE ON SCHEMA waljet TO worker;
GRANT EXECUTE ON FUNCTION waljet.claim(text, boolean) TO worker;
SELECT waljet.add_consumer('billing', '{order.*}');
"""
ADD_CONSUMER = """
INSERT INTO waljet.consumer (id, name, stream, stream_created, epoch) OVERRIDING SYSTEM VALUE
VALUES (1, 'billing', 'OUTBOX', 0, 1)"""

_sequences = itertools.count(100_000)


def ticket(*, epoch: int = 1, lock: int = OWNER_LOCK) -> str:
    """Returns the ticket for a new event from the stream."""
    sequence = next(_sequences)
    return f"1,{epoch},{lock},{sequence},31000,-1,{sequence},851040000000000,5271912345678901234,-9041212345678901234"


@contextmanager
def database(binaries: str, *settings: str) -> Iterator[Postgres]:
    """`binaries` is the variable that names the server's programs."""
    with temporary_folder() as folder:
        postgres = Postgres(folder, program(binaries), "autovacuum=off", *settings, from_template=True)
        try:
            with psycopg.connect(postgres.url()) as session:
                session.execute((CLIENTS.parent / "schema/consumers.sql").read_bytes())
                session.execute(TABLES + ADD_CONSUMER)
            yield postgres
        finally:
            postgres.crash()


@contextmanager
def sessions(postgres: Postgres) -> Iterator[tuple[Session, Session]]:
    """Gives the session of the consumer's owner, and that of a worker with the least privileges."""
    with (
        psycopg.connect(postgres.url(), autocommit=True) as owner,
        psycopg.connect(postgres.url("worker"), autocommit=True, prepare_threshold=None) as worker,
    ):
        owner.execute("SELECT pg_advisory_lock(%s)", [OWNER_LOCK])
        yield owner, worker


def value(session: Session, query: str) -> Any:
    return session.execute(query.encode()).fetchall()[0][0]
