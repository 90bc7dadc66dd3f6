"""The options of a worker, after they were checked."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ._adapter import Adapter
from ._limits import Retries

# Seconds without a request after which the dispatcher gives a worker up, unless the worker asks for more.
DEFAULT_SILENCE = 6.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    name: str
    database: Adapter
    stream: str | None
    concurrency: int
    retries: Retries
    fair: bool
    start: str | None
    inbox: bool
    max_silence: float
    nats: str | Mapping[str, Any] | None
    alive_file: Path | None
