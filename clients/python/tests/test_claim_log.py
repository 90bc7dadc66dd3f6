"""What a worker logs while its claims fail."""

from types import SimpleNamespace

import pytest

from waljet import _claims


def test_a_standby_is_named_once_also_if_the_outage_began_with_another_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(_claims, "time", clock)
    health = _claims.ClaimHealth("billing")
    for _outage in range(2):
        caplog.clear()
        for code in [None, None, None, _claims.FOREIGN_TICKET, None, _claims.FOREIGN_TICKET]:
            clock.now += 6
            health.failed("refused", code)
        warnings = [record.message for record in caplog.records if record.levelname == "WARNING"]
        assert ["standby" in warning for warning in warnings] == [False, True]
        health.succeeded()
