"""A Django project for the tests. DATABASE_URL names its database."""

import os
import sys
from urllib.parse import urlsplit

if "PSYCOPG2" in os.environ:
    # Django prefers psycopg 3 if it can import it.
    sys.modules["psycopg"] = None

url = urlsplit(os.environ["DATABASE_URL"])

SECRET_KEY = "only for tests"
INSTALLED_APPS = ["waljet.django", "billing"]
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": url.path[1:],
        "USER": url.username,
        "HOST": url.hostname,
        "PORT": url.port,
        "OPTIONS": {"pool": "POOL" in os.environ},
    }
}
DATABASES["reports"] = DATABASES["default"] | {"OPTIONS": {}, "TEST": {"MIRROR": "default"}}
