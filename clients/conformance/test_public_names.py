"""A service that was written for release 0.4.0 finds all names that its library had."""

import pytest
from public_names import LANGUAGES
from rig.programs import CLIENTS

RECORDED = CLIENTS.parent / "integration/tests/fixtures/format8/names"


@pytest.mark.parametrize("language", LANGUAGES)
def test_a_library_keeps_its_public_names(language: str) -> None:
    today = set(LANGUAGES[language](CLIENTS.parent))
    assert [name for name in (RECORDED / f"{language}.txt").read_text().splitlines() if name not in today] == []
