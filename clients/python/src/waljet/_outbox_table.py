"""The outbox as a table of SQLAlchemy. It must equal that of schema.sql, comments included, or Alembic changes it."""

import sys
from importlib import import_module
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB
from sqlalchemy.dialects.postgresql.base import ischema_names

from ._schema import schema


class XID8(sa.types.UserDefinedType[int]):
    cache_ok = True

    def get_col_spec(self, **options: Any) -> str:
        return "xid8"


# Otherwise each reflection of the table warns of an unknown type.
ischema_names.setdefault("xid8", XID8)


# A service may run `create_all` on SQLite, for those of its tests that publish nothing.
JSON = JSONB().with_variant(sa.JSON(), "sqlite")


def outbox_table(metadata: sa.MetaData) -> sa.Table:
    """Adds the outbox to your metadata, so that Alembic does not drop it, and `create_all` creates it for tests."""
    if "alembic" in sys.modules:
        import_module("waljet._alembic")

    def column(name: str, kind: Any, comment: str, *more: Any, default: str = "", null: bool = False) -> sa.Column[Any]:
        server_default = {"server_default": sa.text(default)} if default else {}
        return sa.Column(name, kind, *more, nullable=null, comment=comment, **server_default)  # type: ignore[arg-type]

    table = sa.Table(
        "outbox",
        metadata,
        column("id", sa.Uuid, "The event id: the same event never has two.", default="gen_random_uuid()"),
        column("aggregate_type", sa.Text, "The kind of thing that the event is about, such as order."),
        column("aggregate_id", sa.Text, "Which one it is about; events of one aggregate keep their order."),
        column("event_type", sa.Text, "What happened, such as created."),
        column("payload", JSON, "The content, passed on byte for byte.", null=True),
        column("headers", JSON, "Message headers, such as traceparent: an object of strings.", default="'{}'"),
        column("tenant_id", sa.Text, "Whose it is, where that matters.", null=True),
        column("schema_version", sa.Integer, "The version of the content's schema.", default="1"),
        column("created_at", sa.DateTime(timezone=True), "When the transaction began.", default="now()"),
        column(
            "seq", sa.BigInteger, "The order of insertion, which is not the order of commit.", sa.Identity(always=True)
        ),
        column("xid", XID8, "The transaction that wrote it.", default="pg_current_xact_id()"),
        sa.PrimaryKeyConstraint("id"),
        comment="Events, written with the changes that they tell of; relayed from the WAL.",
        schema=None if metadata.schema is None else "public",
    )
    # As after a migration, the first `waljet serve` publishes the rows from this mark on.
    mark = schema().split("$mark$")[1].replace("%", "%%")
    statement = sa.DDL(f"DO $mark${mark}$mark$")  # type: ignore[no-untyped-call]
    sa.event.listen(table, "after_create", statement.execute_if(dialect="postgresql"))
    return table
