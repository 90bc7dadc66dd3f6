"""The entry for `INSTALLED_APPS`."""

from django.apps import AppConfig


class WaljetConfig(AppConfig):
    name = "waljet.django"
    label = "waljet"
