"""An authority, and one certificate for the servers of all hosts."""

import os
import subprocess
from pathlib import Path

from ..process import server_user
from .network import ADDRESSES


class Certificates:
    def __init__(self, folder: Path) -> None:
        self.authority, self.server, self.key = folder / "authority.crt", folder / "server.crt", folder / "server.key"
        _create(self.authority, ["basicConstraints=critical,CA:true", "keyUsage=keyCertSign"])
        names = ",".join(f"IP:{address}" for address in ADDRESSES)
        signer = ["-CA", str(self.authority), "-CAkey", str(self.authority.with_suffix(".key"))]
        _create(self.server, [f"subjectAltName={names}"], *signer)
        if user := server_user():
            os.chown(self.key, user.pw_uid, user.pw_gid)


def why_unavailable() -> str | None:
    """Earlier versions cannot create and sign a certificate in one step."""
    if "-CAkey" in subprocess.getoutput("openssl req -help"):
        return None
    return "the certificates need the program openssl, version 3 or later"


def _create(file: Path, extensions: list[str], *signer: str) -> None:
    options = "-x509 -config /dev/null -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    command = ["openssl", "req", *options.split(), *signer]
    command += ["-subj", f"/CN={file.stem}", "-out", str(file), "-keyout", str(file.with_suffix(".key"))]
    for extension in extensions:
        command += ["-addext", extension]
    subprocess.run(command, check=True, capture_output=True)
    file.chmod(0o644)
