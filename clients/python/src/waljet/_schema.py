"""The SQL of `waljet schema`, for migrations."""

from importlib import resources


def schema() -> str:
    """Returns SQL that creates the outbox, and what workers and webhooks need. It can run in a transaction, twice."""
    return (resources.files("waljet") / "schema.sql").read_text("ascii")
