"""A service that was written for an earlier version finds all names that its library had."""

import pytest
from public_names import LANGUAGES
from rig.programs import CLIENTS

FIXTURES = CLIENTS.parent / "integration/tests/fixtures"


@pytest.mark.parametrize("language", LANGUAGES)
def test_a_library_keeps_its_public_names(language: str) -> None:
    today = set(LANGUAGES[language](CLIENTS.parent))
    for recording in "format8", "format12", "format13", "format14", "format15":
        recorded = (FIXTURES / recording / "names" / f"{language}.txt").read_text().splitlines()
        assert [name for name in recorded if name not in today] == [], recording
