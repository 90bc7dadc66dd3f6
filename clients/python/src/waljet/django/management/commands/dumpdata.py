"""`manage.py dumpdata`, without the outbox unless you name it. Loading its rows would repeat their effects."""

from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import find_commands, load_command_class


def _hidden_command() -> Any:
    """Returns the class that the project would have without this app: that of a later app, or else Django's own."""
    installed = list(apps.get_app_configs())
    later = installed[installed.index(apps.get_app_config("waljet")) + 1 :]
    owners = (app.name for app in later if "dumpdata" in find_commands(str(Path(app.path, "management"))))
    return type(load_command_class(next(owners, "django.core"), "dumpdata"))


class Command(_hidden_command()):  # type: ignore[misc]
    def handle(self, *app_labels: str, **options: Any) -> Any:
        if not app_labels:
            options["exclude"] = [*options.get("exclude", ()), "waljet"]
        return super().handle(*app_labels, **options)
