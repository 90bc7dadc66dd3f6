"""Creates waljet's schema in a migration of Alembic."""

from typing import Any

import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.schema import ExecutableDDLElement

from ._schema import schema


def create_schema(connection: sa.Connection) -> None:
    """Runs `waljet.schema()`. In a migration of Alembic: `create_schema(op.get_bind())`, also with `--sql`.

    It does nothing in another database than PostgreSQL, such as the SQLite of a service's tests.
    """
    if connection.dialect.name != "postgresql":
        return
    # As one statement, because asyncpg takes no more.
    block = f"DO $waljet_block$ BEGIN EXECUTE $waljet_schema${schema()}$waljet_schema$; END $waljet_block$"
    if hasattr(connection, "exec_driver_sql"):
        # Drivers then leave a % in the statement alone.
        connection.exec_driver_sql(block, execution_options={"no_parameters": True})
    else:
        # With `--sql`, Alembic has a stand-in that prints what it gets.
        connection.execute(_Verbatim(block))


class _Verbatim(ExecutableDDLElement):
    """`text()` would take a colon for a parameter, and double each %."""

    def __init__(self, sql: str) -> None:
        self.sql = sql


@compiles(_Verbatim)
def _compile(statement: _Verbatim, compiler: object, **options: Any) -> str:
    return statement.sql
