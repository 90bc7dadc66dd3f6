"""The SQL of `waljet schema`, for migrations."""

from importlib import resources


def schema() -> str:
    """Returns SQL that creates the outbox, and what workers, timers and webhooks need. It can run twice."""
    return (resources.files("waljet") / "schema.sql").read_text("ascii")
