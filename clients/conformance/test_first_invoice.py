"""The README's way to the first invoice, with the packages of a release. They have the program of this run."""

import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest
from rig.process import environment
from rig.programs import CLIENTS, UNAVAILABLE
from rig.servers import program
from rig.service import Service

pytestmark = pytest.mark.long

ROOT = CLIENTS.parent


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not shutil.which("npm") or subprocess.run([CLIENTS / "go/run", "path"]).returncode == UNAVAILABLE:
        pytest.skip("the packages need npm and Go")
    folder = tmp_path_factory.mktemp("release")
    subprocess.run([ROOT / "deploy/binaries", folder, program("WALJET_PROGRAM")], env=environment(), check=True)
    for language in "python", "typescript":
        subprocess.run([ROOT / "deploy/libraries", folder, language], check=True)
    return folder


@pytest.mark.parametrize("language", ["Python", "Node"])
def test_one_language_and_a_database_are_enough(service: Service, release: Path, language: str) -> None:
    role = f"first_{language.lower()}"
    service.sql(f"CREATE ROLE {role} LOGIN")
    service.sql(f"CREATE DATABASE {role} OWNER {role}")
    variables = environment() | {"DATABASE_URL": service.postgres.url(role, role)}
    subprocess.run([sys.executable, ROOT / ".ci/first-invoice", release, language], env=variables, check=True)


def test_both_packages_have_the_tested_nats_server_with_its_licence(release: Path, tmp_path: Path) -> None:
    [wheel], [archive] = release.glob("waljet_bin-*.whl"), release.glob("waljet-bin-*.tgz")
    with zipfile.ZipFile(wheel) as for_pip, tarfile.open(archive) as for_npm:
        for names in for_pip.namelist(), for_npm.getnames():
            expected = {"LICENSE-nats-server", "LICENSES-nats-server-THIRD-PARTY.txt", "LICENSES-THIRD-PARTY.txt"}
            assert expected <= {Path(name).name for name in names}
        server = Path(for_pip.extract(next(n for n in for_pip.namelist() if n.endswith("/nats-server")), tmp_path))
    server.chmod(0o755)
    [tested] = re.findall(r"==(\S+)", (ROOT / "tools/nats-newest.txt").read_text())
    assert subprocess.check_output([server, "--version"], text=True) == f"nats-server: v{tested}\n"
