"""The stack trace that an operator sees."""

import copy
from functools import reduce

import pytest

from waljet._stack_trace import stack_trace


class Invoice:
    def __deepcopy__(self, memo: object) -> None:
        try:
            copy_deeply(n for n in ())
        except TypeError as error:
            raise RuntimeError("no copy " * 1000) from error


def copy_deeply(value: object) -> None:
    copy.deepcopy(reduce(lambda inner, _: [inner], range(60), value))


def test_it_keeps_the_own_frames_among_many_of_a_library() -> None:
    with pytest.raises(RuntimeError) as error:
        copy_deeply(Invoice())
    stack = stack_trace(error.value)
    assert len(stack) <= 4000 and stack.count(__file__) == 5
    assert stack.index("  ...") < stack.index("TypeError: ") < stack.index("RuntimeError: no copy")
