"""Reads the containers of a compose file. It knows only the forms of YAML that the example uses."""

import json
import re
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Container:
    command: list[str]
    variables: dict[str, str]


def containers(file: Path) -> dict[str, Container]:
    templates, _, services = file.read_text().partition("\nservices:\n")
    inherited = dict(re.findall(r"^x-\S+ &(\S+)\n((?:  .*\n)+)", templates, re.MULTILINE))
    found = {}
    for name, own in re.findall(r"^  (\S+):\n((?:    .*\n)+)", services, re.MULTILINE):
        text = own + "".join(inherited[anchor] for anchor in re.findall(r"<<: \*(\S+)", own))
        command = re.findall(r"^ +command: (.*)", text, re.MULTILINE)[0]
        found[name] = Container(json.loads(command), dict(re.findall(r"^ +([A-Z_]+): (.*)", text, re.MULTILINE)))
    return found
