"""Keeps Alembic from dropping what the program waljet has created. Importing this module registers it."""

from typing import Any

from alembic import util
from alembic.autogenerate import comparators
from alembic.operations import ops

# `waljet init` adds it if the relay polls, so only some of a service's databases have it.
POLLING_INDEX = "outbox_waljet_poll"

# Before version 1.18 there are no priorities, and Alembic's own comparisons come first.
LAST: dict[str, Any] = {"priority": util.DispatchPriority.LAST} if hasattr(util, "DispatchPriority") else {}


@comparators.dispatch_for("schema", **LAST)
def keep_objects_of_waljet(context: object, changes: ops.UpgradeOps, schemas: object) -> Any:
    _remove_ours(changes)


def _remove_ours(changes: ops.OpContainer) -> None:
    for change in list(changes.ops):
        if isinstance(change, ops.OpContainer):
            _remove_ours(change)
            is_ours = change.is_empty()
        elif isinstance(change, ops.DropIndexOp):
            is_ours = change.schema == "waljet" or change.index_name == POLLING_INDEX
        else:
            is_ours = isinstance(change, ops.DropTableOp) and change.schema == "waljet"
        if is_ours:
            changes.ops.remove(change)
