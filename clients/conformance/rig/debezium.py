"""Debezium Server with its outbox event router, which publishes a table to NATS JetStream."""

import functools
import subprocess
from pathlib import Path

from .process import Process
from .programs import CLIENTS
from .servers import Postgres

OFFSET_FILE = "data/offsets.dat"
# The server shares a few cores with PostgreSQL, NATS and waljet.
JVM_OPTIONS = ["-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]


@functools.cache
def _command() -> list[str]:
    """`tools.sh` fetches the server and a Java runtime if necessary."""
    printed = subprocess.check_output([CLIENTS.parent / "tools.sh", "--debezium-server"], text=True)
    paths = dict(line.split("=", 1) for line in printed.splitlines())
    server = paths["WALJET_DEBEZIUM_SERVER"]
    return [paths["WALJET_JAVA"], *JVM_OPTIONS, "-cp", f"{server}/*:{server}/lib/*", "io.debezium.server.Main"]


class Debezium:
    """The formats, the slot (`debezium`) and the publication (`dbz_publication`) are the defaults."""

    def __init__(self, folder: Path, postgres: Postgres, nats_url: str) -> None:
        self.folder = folder
        self._properties = folder / "config/application.properties"
        self._properties.parent.mkdir(parents=True)
        (folder / OFFSET_FILE).parent.mkdir()
        settings = {
            # The server must not listen on a port, or contact anything but PostgreSQL and NATS.
            "quarkus.http.host-enabled": "false",
            "quarkus.kubernetes-config.enabled": "false",
            "quarkus.log.console.json": "false",
            "debezium.sink.type": "nats-jetstream",
            "debezium.sink.nats-jetstream.url": nats_url,
            "debezium.source.connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "debezium.source.plugin.name": "pgoutput",
            "debezium.source.offset.storage.file.filename": OFFSET_FILE,
            "debezium.source.database.hostname": postgres.host,
            "debezium.source.database.port": str(postgres.port),
            "debezium.source.database.user": "postgres",
            "debezium.source.database.dbname": "postgres",
            "debezium.source.topic.prefix": "shop",
            "debezium.source.table.include.list": "public.outboxevent",
            "debezium.transforms": "outbox",
            "debezium.transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
        }
        self.configure("".join(f"{name}={value}\n" for name, value in settings.items()))
        self.process = Process(folder / "debezium", _command())

    def configure(self, lines: str) -> None:
        """Appends to `application.properties`, where the last value of a property applies."""
        with self._properties.open("a") as properties:
            properties.write(lines)
