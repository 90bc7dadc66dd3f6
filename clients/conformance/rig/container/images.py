"""Stand-ins for the base images, under their real names. They have the paths, users and stop signals of the originals.

The stand-ins for Rust and Go compile nothing: their tools copy the binaries under test. Our own scripts run unchanged.
"""

import re
import shlex
import shutil
import subprocess
from pathlib import Path

from ..servers import program
from .engine import ROOT, ContainerEngine, write_script

BASE_IMAGE = "localhost/debian"

POSTGRES_ENTRYPOINT = """
[ "$1" = postgres ] || exec "$@"
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    install -d -o postgres -g postgres "${PGDATA%/*}" "$PGDATA"
    echo "$POSTGRES_PASSWORD" >/tmp/password
    gosu postgres initdb --no-sync --encoding=UTF8 --no-locale --auth=trust --pwfile=/tmp/password
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
fi
exec gosu postgres "$@"
"""
NATS_ENTRYPOINT = """
case $1 in -*) set -- nats-server "$@" ;; esac
exec "$@"
"""
RUSTC = """
case $1 in -vV) echo "host: $(uname -m)-unknown-linux-gnu" ;; *) echo /usr/lib ;; esac
"""
# Unlike a release, the binary under test may be linked dynamically, so the image also gets its libraries.
CARGO = """
case $1 in
metadata) echo '{"target_directory":"/waljet/target"}' ;;
build)
    install -D /prebuilt/waljet "target/$(uname -m)-unknown-linux-musl/dist/waljet"
    mkdir -p /out && cp -R /prebuilt/libraries/. /out
    ;;
esac
"""
# deploy/materials needs the real cargo.
PYTHON = 'mkdir -p "$2"'
GO = """
case $1 in
env) echo go1.27.0 ;;
install) cp /prebuilt/nats-server "$GOBIN" ;;
version) grep ^checksum= /waljet/deploy/nats-server ;;
list) echo /prebuilt ;;
esac
"""


def build_stand_ins(engine: ContainerEngine) -> None:
    _commit(engine, BASE_IMAGE, "scratch", program("WALJET_DEBIAN"), "--env PATH=/usr/local/bin:/usr/sbin:/usr/bin")
    _build_postgres(engine)
    _build_nats(engine)
    _build_compilers(engine)


def _build_postgres(engine: ContainerEngine) -> None:
    # conda-forge's binaries contain the path at which they were installed.
    prefix, files = program("WALJET_PORTABLE_POSTGRES"), engine.directory / "postgres"
    for part in "bin", "lib", "share":
        shutil.copytree(prefix / part, files / prefix.relative_to("/") / part, symlinks=True)
    write_script(files / "usr/local/bin/docker-entrypoint.sh", POSTGRES_ENTRYPOINT)
    (files / "etc").mkdir(exist_ok=True)
    for name, line in ("passwd", "postgres:x:999:999::/var/lib/postgresql:/bin/sh"), ("group", "postgres:x:999:"):
        (files / "etc" / name).write_text((program("WALJET_DEBIAN") / "etc" / name).read_text() + line + "\n")
    options = (
        f"--env PATH=/usr/local/bin:/usr/sbin:/usr/bin:{prefix}/bin --env PGDATA=/var/lib/postgresql/18/docker"
        """ --volume /var/lib/postgresql --stop-signal SIGINT --entrypoint '["docker-entrypoint.sh"]' --cmd postgres"""
    )
    _commit(engine, "docker.io/library/postgres:18", BASE_IMAGE, files, options)


def _build_nats(engine: ContainerEngine) -> None:
    server, client = engine.directory / "nats", engine.directory / "nats-box"
    write_script(server / "usr/local/bin/docker-entrypoint.sh", NATS_ENTRYPOINT)
    _copy(program("WALJET_NATS_SERVER"), server / "usr/local/bin/nats-server")
    _copy(next(program("WALJET_PODMAN").glob("**/bin/busybox")), server / "usr/local/bin/wget")
    _commit(
        engine, "docker.io/library/nats:2-alpine", BASE_IMAGE, server, """--entrypoint '["docker-entrypoint.sh"]'"""
    )
    _copy(program("WALJET_NATS_CLI"), client / "usr/local/bin/nats")
    _commit(engine, "docker.io/natsio/nats-box:latest", BASE_IMAGE, client)


def _build_compilers(engine: ContainerEngine) -> None:
    names = dict(re.findall(r"(?m)^FROM (\S+/(\w+):\S+)", (ROOT / "Dockerfile").read_text()))
    images = {language: name for name, language in names.items()}

    rust, waljet = engine.directory / "rust", program("WALJET_PROGRAM")
    scripts = {"cargo": CARGO, "rustc": RUSTC, "python3": PYTHON, "rustup": "", "apt-get": "", "musl-gcc": ""}
    for name, script in scripts.items():
        write_script(rust / "usr/local/bin" / name, script)
    (rust / "prebuilt/libraries").mkdir(parents=True)
    # Each layer with a debug build would be several times larger.
    subprocess.run(["strip", "-o", rust / "prebuilt/waljet", waljet], check=True)
    linked = subprocess.run(["ldd", waljet], capture_output=True, text=True).stdout
    for name, library in re.findall(r"(?:(\S+) =>)?\s/(\S+)", linked):
        # The image has no ld.so.cache, so a library must be in a default folder. Only the loader keeps its path.
        _copy(Path("/", library), rust / "prebuilt/libraries" / (f"usr/lib/{name}" if name else library))
    _commit(engine, images["rust"], BASE_IMAGE, rust)

    go = engine.directory / "go"
    write_script(go / "usr/local/bin/go", GO)
    _copy(program("WALJET_NATS_SERVER"), go / "prebuilt/nats-server")
    _copy(ROOT / "LICENSE-APACHE", go / "prebuilt/LICENSE")
    _commit(engine, images["golang"], BASE_IMAGE, go)


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


def _commit(engine: ContainerEngine, name: str, base: str, files: Path, options: str = "") -> None:
    engine.run(f"""
        container=$(buildah from --pull-never {base})
        cp -a {shlex.quote(str(files))}/. "$(buildah mount "$container")"
        buildah config {options} "$container"
        buildah commit --quiet --rm "$container" {name}""")
