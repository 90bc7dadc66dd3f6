"""Properties of the container files that need no container engine. `containers.py` runs the same files."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from rig.container.files import ROOT, check_out_as_on_windows, compose_services, config_map, pod_templates


def documented_run_commands() -> list[str]:
    texts = [file.read_text().replace("\\\n", " ") for file in (ROOT / "Dockerfile", *ROOT.glob("docs/**/*.md"))]
    commands = re.findall(r"(?m)^(?:#   )?(docker run .*)", "\n".join(texts))
    assert commands
    return commands


def test_every_long_running_container_comes_back_after_a_reboot() -> None:
    # After a graceful shutdown, the exit code is 0, so `on-failure` is not enough.
    for name, service in compose_services().items():
        is_one_off = service.get("command", [""])[0] == "init"
        assert service.get("restart") == (None if is_one_off else "unless-stopped"), name
    for command in documented_run_commands():
        assert " -d " not in command or "--restart unless-stopped" in command, command


def test_every_service_reacts_to_its_stop_signal() -> None:
    for name, service in compose_services().items():
        executable = service.get("command", [""])[0]
        # The kernel ignores a signal for PID 1 unless the process has a handler, as the two servers do.
        if executable != "postgres" and not service.get("image", "").startswith("nats:"):
            assert service.get("init"), name
        # The stop signal of this image is SIGINT, which a shell ignores while it waits for a command.
        if service.get("image", "").startswith("postgres:") and executable != "postgres":
            assert service.get("stop_signal") == "SIGTERM", name


def test_every_read_only_container_can_write_to_tmp() -> None:
    for name, service in compose_services().items():
        assert not service.get("read_only") or "/tmp" in service.get("tmpfs", []), name
    for command in documented_run_commands():
        assert "--read-only" not in command or "--tmpfs /tmp" in command, command
    for pod in pod_templates():
        assert "emptyDir" in pod.volumes.get("/tmp", {}), pod.name


def test_every_pod_mounts_the_secrets_that_the_shared_configuration_names() -> None:
    directories = set(re.findall(r'"(/run/secrets/\w+)/', config_map(with_webhooks=True)))
    for pod in pod_templates():
        assert {path for path, volume in pod.volumes.items() if "secret" in volume} == directories, pod.name


@pytest.fixture(scope="module")
def windows_clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return check_out_as_on_windows(tmp_path_factory.mktemp("windows"))


def test_a_windows_clone_has_the_same_line_endings(windows_clone: Path) -> None:
    files = [file.relative_to(windows_clone) for file in windows_clone.rglob("*") if file.is_file()]
    with_crlf = [file for file in files if b"\r\n" in (windows_clone / file).read_bytes()]
    assert [file for file in with_crlf if b"\r\n" not in (ROOT / file).read_bytes()] == []


def test_no_source_includes_a_file_through_a_symbolic_link(windows_clone: Path) -> None:
    for source in windows_clone.glob("crates/**/*.rs"):
        for path in re.findall(r'include_(?:str|bytes)!\("([^"]+)"\)', source.read_text()):
            assert (source.parent / path).is_file(), source


def test_the_schema_crate_finds_the_migrations_with_and_without_its_link(windows_clone: Path, tmp_path: Path) -> None:
    variables = os.environ | {"PATH": f"{os.environ['PATH']}:{Path.home()}/.cargo/bin"}
    script = tmp_path / "build-script"
    subprocess.run(["rustc", "-o", script, ROOT / "crates/schema/build.rs"], env=variables, check=True)
    # A package has copies of the migrations, and no repository around it.
    package = tmp_path / "package"
    (package / "src").mkdir(parents=True)
    (package / "migrations").symlink_to(ROOT / "migrations")
    for crate in package, windows_clone / "crates/schema":
        [directory] = re.findall(r"DIRECTORY=(.*)", subprocess.check_output([script], cwd=crate, text=True))
        assert (crate / "src" / directory / "0001_outbox.up.sql").is_file(), crate
