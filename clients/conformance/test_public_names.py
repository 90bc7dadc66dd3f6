"""A service that was written for the recorded release finds all names that its library had."""

import pytest
from public_names import LANGUAGES
from rig.programs import CLIENTS

RECORDING = CLIENTS.parent / "integration/tests/fixtures/format15/names"


@pytest.mark.parametrize("language", LANGUAGES)
def test_a_library_keeps_its_public_names(language: str) -> None:
    today = set(LANGUAGES[language](CLIENTS.parent))
    recorded = (RECORDING / f"{language}.txt").read_text().splitlines()
    assert [name for name in recorded if name not in today] == []
