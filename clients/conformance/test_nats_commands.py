"""The real `nats` accepts each command and file that a page, a deployment file or a hint shows.

The commands are found in those files. They run without a system account, on the stream that `waljet init` creates.
"""

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from rig.nats_cli import ROOT, built, shown_commands
from rig.process import PATIENCE, Process, environment, wait_for
from rig.serve import Installation, installed
from rig.servers import Nats, program

pytestmark = pytest.mark.long

# The user `limited` can delete a consumer, but cannot create it again.
USERS = """
no_auth_user: admin
authorization: {users: [
    {user: admin, password: admin}
    {user: limited, password: limited, permissions: {publish: {deny: [
        "$JS.API.CONSUMER.CREATE.>", "$JS.API.CONSUMER.DURABLE.>", "$JS.API.CONSUMER.RESET.>"
    ]}}}
]}
"""

# What a reader or the program puts in for a placeholder: after a flag, and as the operands of a command.
VALUES = {
    "--dump": "dump",
    "--filter": "outbox.order.>",
    "--keep": "1",
    "--max-age": "7d",
    "--max-bytes": "1GiB",
    "--max-msg-size": "512KiB",
    "--max-msgs": "1000",
    "--max-msgs-per-subject": "1000",
    "--replicas": "3",
    "--stream": "OUTBOX",
    "--subject": "outbox.order.changed",
    "--subjects": "other.>,more.>",
}
OPERANDS = {"stream": ["OUTBOX", "1"], "consumer": ["OUTBOX", "billing"], "kv": ["waljet", "OUTBOX.waljet"]}
PLACEHOLDERS = {"{}", "DIRECTORY", "FILTER", "N", "SEQUENCE", "SIZE", "STREAM", "SUBJECT", "TIME"}

# The settings of the stream for which a flag is advised, unless they are those of a new stream.
CAUSES: dict[str, dict[str, object]] = {
    "--allow-batch": {"allow_atomic": False},
    "--allow-fast": {"allow_batched": False},
    "--ack": {"no_ack": True},
    "--discard=new": {"discard": "old"},
    "--dupe-window=2m": {"duplicate_window": 10**9},
    "--max-msgs-per-subject=-1": {"max_msgs_per_subject": 5},
    "--no-allow-rollup": {"allow_rollup_hdrs": True},
}
IN_TERMINAL = (sys.executable, "-c", "import pty, sys; sys.exit(pty.spawn(sys.argv[1:]) != 0)")

# Each of these needs a file, and has a test of its own.
ADD_COPY = "nats stream add BILLING --config billing.json"
ADD_STREAM = "nats stream add {} --config FILE"
ADD_CONSUMER = "nats consumer add {} {} --config consumer.json"


@dataclass
class Operator:
    shop: Installation
    url: str
    client: Path

    def shell(self, commands: str) -> str:
        # With this home, no context of the developer can name another server.
        home = str(self.shop.folder)
        variables = {"NATS_URL": self.url, "HOME": home, "XDG_CONFIG_HOME": home}
        variables["PATH"] = f"{self.client.parent}:{environment()['PATH']}"
        result = subprocess.run(
            ["sh", "-ec", commands], cwd=home, env=variables, input="", capture_output=True, text=True, timeout=PATIENCE
        )
        assert result.returncode == 0, f"{commands}\n{result.stdout}{result.stderr}"
        return result.stdout

    def api(self, request: str, body: object = None) -> dict[str, Any]:
        command = ["nats", "request", "--raw", f"$JS.API.{request}", json.dumps(body) if body else ""]
        answer = dict(json.loads(self.shell(shlex.join(command))))
        assert "error" not in answer, answer
        return answer

    def settings(self) -> dict[str, Any]:
        return dict(self.api("STREAM.INFO.OUTBOX")["config"])

    def wait_for_messages(self, stream: str, count: int) -> None:
        wait_for("the messages", lambda: self.api(f"STREAM.INFO.{stream}")["state"]["messages"] == count)

    def add_consumer(self) -> None:
        self.shell("nats consumer add OUTBOX billing --pull --defaults")

    def renew(self, settings: dict[str, Any]) -> None:
        """Undoes what an earlier command has done."""
        for stream in self.api("STREAM.NAMES")["streams"]:
            if not stream.startswith("KV_"):
                self.api(f"STREAM.DELETE.{stream}")
        self.api("STREAM.CREATE.OUTBOX", settings)
        self.api("STREAM.CREATE.STAGING", {"name": "STAGING"})
        self.shell("nats publish outbox.order.changed '{}' --count 3")
        self.wait_for_messages("OUTBOX", 3)
        self.add_consumer()


@pytest.fixture
def operator() -> Iterator[Operator]:
    """A relay has stored three events. There are three servers, since a hint advises three replicas."""
    client = built()
    with installed(has_slot=True) as shop:
        (shop.folder / "nats.conf").write_text(USERS)
        servers = Nats(shop.folder, program("WALJET_NATS_SERVER"), 3, shop.folder / "nats.conf")
        try:
            operator = Operator(shop, servers.url.split(",")[0], client)
            shop.variables |= {
                "WALJET_NATS__URL": operator.url,
                "WALJET_NATS__REPLICAS": "1",
                "WALJET_ADMIN__LISTEN": "off",
            }
            shop.waljet("init")
            shop.place(3)
            relay = Process(shop.folder / "relay", [program("WALJET_PROGRAM"), "run"], variables=shop.variables)
            operator.wait_for_messages("OUTBOX", 3)
            relay.stop()
            yield operator
        finally:
            servers.kill()


def as_typed(command: str, url: str) -> str:
    """Fills in the placeholders, and answers the questions that `nats` would ask in a terminal."""
    words = re.sub(r"^nats --server \S+", "nats", command).replace("{}s", "3600s").split()
    group, verb = [*words, ""][1:3]
    for place, word in enumerate(words):
        flag, equals, value = word.rpartition("=")
        if value in PLACEHOLDERS:
            owner = flag or words[place - 1]
            words[place] = flag + equals + (VALUES[owner] if owner.startswith("--") else OPERANDS[group][place - 3])
    if group == "stream" and verb not in ("ls", "report") and all(word.startswith("--") for word in words[3:]):
        words.insert(3, "OUTBOX")
    if verb in ("del", "edit", "purge", "rm", "rmm") and "--force" not in words:
        words.append("--force")
    if group in ("sub", "subscribe"):
        words.append("--count=3")
    if command.startswith("nats --server "):
        words[1:1] = ["--server", url]
    return shlex.join([*IN_TERMINAL, *words] if verb == "view" else words)


def check_command(operator: Operator, command: str, settings: dict[str, Any]) -> None:
    cause = CAUSES.get(command.split()[-1], {})
    operator.renew(settings | cause)
    before = operator.settings()
    operator.shell(as_typed(command, operator.url))
    if command.startswith("nats stream edit") and " --" in command:
        # `nats` also succeeds if a flag changes nothing, and drops the settings that it does not know.
        after = operator.settings()
        changed = {name for name in (before | after).keys() - {"metadata"} if before.get(name) != after.get(name)}
        assert changed == cause.keys() if cause else len(changed) == 1, f"it has changed {changed}"
        assert not any("," in subject for subject in after["subjects"])


def test_each_command_works(operator: Operator) -> None:
    commands, settings, refused = shown_commands(), operator.settings(), []
    for command in ADD_COPY, ADD_STREAM, ADD_CONSUMER:
        del commands[command]
    operator.shell("nats kv add waljet; nats kv put waljet OUTBOX.waljet damaged")
    for command, file in commands.items():
        try:
            check_command(operator, command, settings)
        except AssertionError as failure:
            refused.append(f"{file.relative_to(ROOT)}: {command}: {str(failure)[:500]}")
    assert not refused, "\n\n".join(refused)


def test_the_second_stream_of_the_page_on_messages_copies_its_events(operator: Operator) -> None:
    [block] = re.findall(rf"```sh\n([^`]*{ADD_COPY}[^`]*)```", (ROOT / "docs/reference/messages.md").read_text())
    operator.shell(block)
    operator.shell("nats publish outbox.billing.paid '{}'")
    operator.wait_for_messages("BILLING", 1)
    assert operator.api("STREAM.MSG.GET.BILLING", {"seq": 1})["message"]["subject"] == "outbox.billing.paid"


def test_the_file_that_init_prints_creates_a_stream_with_its_settings(operator: Operator) -> None:
    printed = operator.shop.waljet("init", "--print")
    [(command, comment)] = re.findall(r"(nats stream add .*):\n((?s:.*?)\n-- \}\n)", printed)
    text = re.sub(r"(?m)^-- ", "", comment)
    (operator.shop.folder / "FILE").write_text(text)
    operator.api("STREAM.DELETE.OUTBOX")
    operator.shell(command)
    created = operator.settings()
    assert {name: created.get(name) for name in json.loads(text)} == json.loads(text)


def test_the_file_in_the_hint_of_seek_creates_the_lost_consumer(operator: Operator) -> None:
    operator.add_consumer()
    limited = {"WALJET_NATS__URL": operator.url.replace("//", "//limited:limited@")}
    printed = operator.shop.waljet("seek", "--time", "0s", "--consumer", "billing", "--yes", code=1, variables=limited)
    [(command, text)] = re.findall(r"(nats consumer add .*?): (\{.*\})", printed)
    (operator.shop.folder / "consumer.json").write_text(text)
    operator.shell(command)
    assert operator.api("CONSUMER.INFO.OUTBOX.billing")["config"]["opt_start_seq"] == 4


def test_verify_reads_what_nats_writes(operator: Operator) -> None:
    [dump] = [command for command in shown_commands() if "--dump " in command]
    operator.shell(as_typed(dump, operator.url))
    dumped = [file.read_text() for file in sorted(operator.shop.folder.glob("dump/*.json"))]
    fetched = [operator.shell(f"nats stream get OUTBOX {sequence} --json") for sequence in (1, 2, 3)]
    for messages in dumped, fetched:
        assert len(messages) == 3
        lines = [json.dumps(json.loads(message)) for message in messages]
        (operator.shop.folder / "dump.jsonl").write_text("\n".join(lines) + "\n")
        operator.shop.waljet("verify", "--against", "dump.jsonl")
