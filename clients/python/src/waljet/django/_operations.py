"""The operation of the app's migrations."""

from collections.abc import Sequence

from django.db import migrations
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.migrations.operations.base import Operation
from django.db.migrations.state import ProjectState

from .._schema import schema


class RunSchema(migrations.RunSQL):
    """Runs `waljet.schema()`. Another database, such as SQLite in tests, gets only an empty table for the model."""

    def __init__(self, state_operations: Sequence[Operation] = ()) -> None:
        # In a list, so that Django does not split it.
        super().__init__([schema()], self.noop, list(state_operations))

    def database_forwards(
        self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, from_state: ProjectState, to_state: ProjectState
    ) -> None:
        connection = schema_editor.connection
        if connection.vendor == "postgresql":
            super().database_forwards(app_label, schema_editor, from_state, to_state)
        elif "outbox" not in connection.introspection.table_names():
            for operation in self.state_operations:
                operation.database_forwards(app_label, schema_editor, from_state, to_state)
