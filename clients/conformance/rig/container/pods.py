"""Starts a container with the environment, mounts, restrictions and arguments of a pod."""

import base64
import binascii
import secrets
import shlex
from pathlib import Path

from .files import PodTemplate


def run_options(pod: PodTemplate, objects: dict[str, dict[str, str]], directory: Path) -> str:
    """Returns options for `podman run`. `objects` has the files of each ConfigMap and Secret, as `secret/NAME`."""
    security = pod.container["securityContext"]
    # Podman would otherwise add a writable /tmp and an /etc/passwd, which a pod does not have.
    options = ["--read-only-tmpfs=false", "--passwd=false", f"--read-only={security['readOnlyRootFilesystem']}"]
    options += [f"--cap-drop={name}" for name in security["capabilities"]["drop"]]
    options += [] if security["allowPrivilegeEscalation"] else ["--security-opt=no-new-privileges"]
    options += [f"--env={variable['name']}={variable['value']}" for variable in pod.container.get("env", [])]
    for path, volume in pod.volumes.items():
        source = directory / pod.name / volume["name"]
        source.mkdir(parents=True)
        if "emptyDir" in volume:
            source.chmod(0o777)
            options.append(f"--volume={source}:{path}")
            continue
        reference = volume.get("configMap") or volume["secret"]
        name = f"configmap/{reference['name']}" if "configMap" in volume else f"secret/{reference['secretName']}"
        assert name in objects or reference.get("optional"), f"{pod.name} cannot start without {name}"
        for file, text in objects.get(name, {}).items():
            (source / file).write_text(text)
        options.append(f"--volume={source}:{path}:ro")
    return shlex.join(options)


def nats_credentials() -> str:
    """Returns a well-formed credentials file, for a server that requires no login."""
    # The first two bytes mark the seed of a user's NKey.
    seed = b"\x95\x00" + secrets.token_bytes(32)
    encoded = base64.b32encode(seed + binascii.crc_hqx(seed, 0).to_bytes(2, "little")).decode().rstrip("=")
    blocks = {"NATS USER JWT": "e30.e30.e30", "USER NKEY SEED": encoded}
    return "".join(f"-----BEGIN {name}-----\n{text}\n------END {name}------\n\n" for name, text in blocks.items())
