"""The library takes and refuses what clients/conformance/options.json says, as those of the other languages do."""

import inspect
import json
import re
from pathlib import Path
from typing import Any

import pytest

import waljet
from waljet._protocol import Requests
from waljet.psycopg import Database

SHARED = json.loads((Path(__file__).parents[2] / "conformance/options.json").read_text())

ONLY_IN_PYTHON = {"worker": {"name", "database", "nats", "alive_file"}, "handler": {"self", "types", "data"}}
# What the message says for each rule of the file.
WORDS = {
    "length": "bytes",
    "control": "control character",
    "space": "white space",
    "wildcard": "as the wildcard",
    "list": "an argument of its own",
    "part": "both sides",
    "character": "the name of a stream",
}

each_option = pytest.mark.parametrize("option", SHARED["options"], ids=lambda option: option["name"])


def worker_with(name: str = "billing", pattern: str = "a.b", **options: dict[str, Any]) -> waljet.Worker:
    worker = waljet.Worker(name, Database(), **options.get("worker", {}))
    worker.on(pattern, **options.get("handler", {}))(lambda *_: None)
    return worker


def worker_with_option(option: dict[str, Any], value: object) -> waljet.Worker:
    return worker_with(**{option["of"]: {option["name"]: value, **option.get("beside", {})}})


def examples(option: dict[str, Any]) -> tuple[list[object], list[object]]:
    """Returns accepted and refused values."""
    match option["kind"]:
        case "count":
            return [option["least"], option["most"]], [option["least"] - 1, option["most"] + 1, 1.5, "1", True]
        case "milliseconds":
            least, most = option["least"], option["most"]
            return [least / 1000, most / 1000], [(least - 1) / 1000, (most + 1) / 1000, "10", True, float("nan")]
        case "flag":
            return [False, True], ["false", "disabled"]
        case "choice":
            return option["choices"], ["other", option["choices"][0].upper()]
        case "rate":
            accepted, refused = SHARED["rates"].values()
            return [rate["text"] for rate in accepted], [rate["text"] for rate in refused]
        case "name":
            return ["m", "m" * 200], ["", "m" * 201, 7]
        case "stream":
            return SHARED["streams"]["accepted"], [stream["text"] for stream in SHARED["streams"]["refused"]]
    raise AssertionError(f"unknown kind of {option}")


@pytest.mark.parametrize(("of", "function"), [("worker", waljet.Worker), ("handler", waljet.Worker.on)])
def test_the_file_has_each_option(of: str, function: Any) -> None:
    listed = {option["name"] for option in SHARED["options"] if option["of"] == of}
    assert inspect.signature(function).parameters.keys() - ONLY_IN_PYTHON[of] == listed


@each_option
def test_an_option_has_its_range(option: dict[str, Any]) -> None:
    accepted, refused = examples(option)
    for value in accepted:
        worker_with_option(option, value)
    for value in refused:
        with pytest.raises(ValueError, match=f"^{option['name']} is "):
            worker_with_option(option, value)


@pytest.mark.parametrize(("section", "argument"), [("patterns", "pattern"), ("names", "name")])
def test_patterns_and_names(section: str, argument: str, warned) -> None:
    for text in SHARED[section]["accepted"]:
        worker_with(**{argument: text})
        assert not warned()
    for example in SHARED[section].get("warned", ()):
        worker_with(**{argument: example["text"]})
        assert re.search(WORDS[example["rule"]], warned())
    for example in SHARED[section]["refused"]:
        with pytest.raises(ValueError, match=WORDS[example["rule"]]):
            worker_with(**{argument: example["text"]})


def test_a_rate_keeps_its_meaning() -> None:
    for rate in SHARED["rates"]["accepted"]:
        [handler] = worker_with(handler={"rate": rate["text"]})._handlers
        calls, unit = str(handler.limits.rate).split("/")
        assert (int(calls), {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86400}[unit]) == (
            rate["calls"],
            rate["seconds"],
        )


def test_a_limit_that_looks_like_a_rate_is_refused() -> None:
    for name in SHARED["limits"]["accepted"]:
        worker_with(handler={"limit": name})
    for example in SHARED["limits"]["refused"]:
        with pytest.raises(ValueError, match="limits nothing"):
            worker_with(handler={"limit": example["text"]})


@pytest.mark.parametrize(
    ("own", "expected"),
    [({"attempts": 1}, (60_000, "pass")), ({"on_dead": "park"}, (60_000, None)), ({"backoff": 1}, (1000, "pass"))],
)
def test_a_handler_inherits_backoff_and_on_dead_separately(own: dict[str, Any], expected: tuple) -> None:
    worker = worker_with(worker={"backoff": 60, "on_dead": "pass"}, handler=own)
    request = json.loads(Requests("w", worker._handlers, worker._settings).write(1, [], []))
    [offer] = request["handlers"]
    assert (offer["backoff_ms"], offer.get("on_dead")) == expected
    assert request["retry_for_ms"] == 3 * 86_400_000
