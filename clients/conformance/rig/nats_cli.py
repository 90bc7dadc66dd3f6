"""`nats`, the command-line client of NATS, and the commands for it that our pages and messages show."""

import fcntl
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from .programs import CLIENTS

ROOT = CLIENTS.parent
MODULE, VERSION = "github.com/nats-io/natscli", "v0.4.0"
CHECKSUM = "h1:TVNhf1cV1xKS21OknR/7jBvO1PP4yynRqI9Si31AEk8="

PLACES = (
    "README.md",
    "docs/**/*.md",
    "deploy/**/*",
    "examples/*/*.md",
    "examples/*/*/*.md",
    "clients/*/README.md",
    "crates/*/README.md",
    "crates/*/src/**/*.rs",
)
# In a hint, the sentence continues after the command. If a word is missing here, `nats` gets it, and refuses it.
END = r"""[`"\n;)]|:?\\n|,\.\.\.|[,:.](?:\s|$)| (?:&&|\||#|(?:and|or|with|shows|lists|removes)\b)"""
# These are names of checks, and the name of a group of commands.
NO_COMMANDS = {"nats server", "nats server version", "nats kv"}
# This file lists words that occur in the names of columns, and "nats" is one of them.
NAMES_OF_COLUMNS = ROOT / "crates/ops/src/detect/names.rs"


def built() -> Path:
    """Builds the program from the module of its makers, or skips the test."""
    folder, go = ROOT / "target" / f"natscli-{VERSION}", [str(CLIENTS / "go/run"), "go"]
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "nats").exists():
            variables = os.environ | {"CGO_ENABLED": "0", "GOBIN": str(folder)}
            install = [*go, "install", f"{MODULE}/nats@{VERSION}"]
            result = subprocess.run(install, env=variables, capture_output=True, text=True)
            if result.returncode:
                pytest.skip(f"the program nats cannot be built: {result.stderr.splitlines()[-1:]}")
    assert CHECKSUM in subprocess.check_output([*go, "version", "-m", str(folder / "nats")], text=True)
    return folder / "nats"


def shown_commands() -> dict[str, Path]:
    """Returns each command with a file that shows it. What the program fills in is written as `{}`."""
    files = sorted(file for place in PLACES for file in ROOT.glob(place) if file.is_file() and file != NAMES_OF_COLUMNS)
    return {command: file for file in files for command in _commands_in(_shown_text(file))}


def _shown_text(file: Path) -> str:
    text = file.read_text(errors="replace")
    if file.suffix == ".rs":
        if "tests" in str(file.relative_to(ROOT)):
            return ""
        product = re.split(r"#\[cfg\(test\)\]\n(?:#.*\n)*mod tests \{", text)[0]
        text = re.sub(r"(?m)^ *//.*", "", product)
    elif file.suffix == ".md":
        text = re.sub(r"`nats\s[^`]*`", lambda span: " ".join(span[0].split()), text)
    return re.sub(r"\\\n\s*", "", text)


def _commands_in(text: str) -> Iterator[str]:
    for found in re.findall(rf"(?<![\w./-])nats (?!(?:in|of|or|as|else|import)\b)(?:--)?[a-z].*?(?={END})", text):
        # The checks of a stream's settings pass their options to a closure.
        options = re.findall(rf'\bedit\("(.*?)(?={END})', text) if "{option}" in found else [""]
        assert options, f"no options were found for {found}"
        for option in options:
            command = re.sub(r"\{+[^}]*\}+", "{}", found.replace("{option}", option)).strip()
            if command not in NO_COMMANDS:
                yield command
