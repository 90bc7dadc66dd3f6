"""What a worker needs from its dispatcher. An older one ignores the options that it does not know, without a word."""

import logging
from collections.abc import Sequence

from ._errors import WorkerError
from ._handler import Handler
from ._limits import DEFAULT_ATTEMPTS
from ._log import log
from ._settings import DEFAULT_SILENCE, Settings
from ._task import Answer

# The revisions of the protocol that have added these features.
SILENCE, LIMITS, GROUPS, HANDLER_RULES, JOBS = 2, 3, 4, 5, 6
RELEASES = {HANDLER_RULES: "0.4.0", JOBS: "0.5.0"}

UPGRADE_TO = "upgrade all dispatchers to waljet {}, and run `waljet init` for this database"
UPGRADE = UPGRADE_TO.format("0.3.0")
OLD_DEFAULT = (
    f"the dispatcher does not know retry_for, so an event is a dead letter after {DEFAULT_ATTEMPTS} attempts, and not "
    f"after 3 days; {UPGRADE}, or set attempts"
)
OLD_RETRY_LATER = f"the dispatcher does not know RetryLater, so it counts an attempt and chooses the time; {UPGRADE}"


class Revisions:
    def __init__(self, settings: Settings, handlers: Sequence[Handler]) -> None:
        self._settings = settings
        self._current = JOBS
        self._warnings: set[str] = set()
        self._needs = {option: LIMITS for handler in handlers for option in handler.limits.given()}
        if any(handler.group for handler in handlers):
            self._needs["group"] = GROUPS
        if settings.fair:
            self._needs["fair"] = LIMITS
        if settings.retries.retry_for is not None:
            self._needs["retry_for"] = LIMITS
        if settings.max_silence != DEFAULT_SILENCE:
            self._needs["max_silence"] = SILENCE
        for handler in handlers:
            self._needs |= dict.fromkeys(_handler_rules(handler), HANDLER_RULES)
            if handler.after_failure.backoff:
                self._needs["backoff"] = JOBS
            if handler.after_failure.on_dead == "pass":
                self._needs["on_dead"] = JOBS

    def check_reply(self, revision: int) -> WorkerError | None:
        """Returns the error with which the worker has to end, if it cannot work with this dispatcher."""
        self._current = revision
        if revision >= JOBS:
            return None
        if unknown := [option for option, needed in self._needs.items() if revision < needed]:
            return self._refusal(unknown)
        if revision < LIMITS and self._settings.retries.is_default:
            self._warn_once(OLD_DEFAULT)
        return None

    def check_answers(self, answers: list[Answer]) -> None:
        if self._current < LIMITS and any(answer["outcome"] == "retry_later" for answer in answers):
            self._warn_once(OLD_RETRY_LATER)

    def _refusal(self, options: list[str]) -> WorkerError:
        subject = f"the option {options[0]} needs" if len(options) == 1 else f"the options {', '.join(options)} need"
        release = RELEASES.get(max(self._needs[option] for option in options), "0.3.0")
        return WorkerError(
            f"{self._settings.name}: {subject} the dispatcher of waljet {release}, but the one that has answered is "
            f"older, or has an older schema\nhint: {UPGRADE_TO.format(release)}; or do without {', '.join(options)}"
        )

    def _warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            log(logging.WARNING, self._settings.name, message)


def _handler_rules(handler: Handler) -> list[str]:
    """Returns those of its options that need `HANDLER_RULES`."""
    limits, retries = handler.limits, handler.retries
    options = {
        "rate": (limits.rate or "").endswith("/d"),
        "burst": limits.burst,
        "limit": limits.limit,
        "retry_for": retries.retry_for,
        "attempts": retries.attempts,
    }
    return [option for option, is_set in options.items() if is_set]
