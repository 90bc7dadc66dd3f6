"""The suite's options for pytest. They choose the long tests, and say which tests run in the same process."""

import pytest

# These fixtures give more in the long form, so a test that uses one is in that form, too.
GROWING_FIXTURES = {"programs"}

# Seconds. Some long tests compile waljet, or an earlier release of it.
LONG_TIMEOUT = 7200


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--long", action="store_true", help="also the long form: all faults, all setups, all adapters")
    parser.addoption("--only-long", action="store_true", help="only the tests that the long form adds or extends")


def pytest_configure(config: pytest.Config) -> None:
    config.option.long |= config.option.only_long


# pytest-xdist reads the groups in its own hook.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    chosen = [item for item in items if _is_chosen(item, config)]
    config.hook.pytest_deselected(items=list(set(items) - set(chosen)))
    items[:] = chosen
    for item in items:
        if config.option.long:
            item.add_marker(pytest.mark.timeout(LONG_TIMEOUT))
        if not item.get_closest_marker("independent"):
            item.add_marker(pytest.mark.xdist_group(_group_of(item)))


def _is_chosen(item: pytest.Function, config: pytest.Config) -> bool:
    if item.get_closest_marker("long"):
        return bool(config.option.long)
    return not config.option.only_long or not GROWING_FIXTURES.isdisjoint(item.fixturenames)


def _group_of(item: pytest.Function) -> str:
    """The tests of one file and adapter share fixtures, such as a running worker."""
    adapter = item.callspec.params.get("program") if hasattr(item, "callspec") else None
    return f"{item.path.stem}-{adapter}" if adapter else item.path.stem
