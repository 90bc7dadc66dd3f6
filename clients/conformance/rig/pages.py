"""The programs on the pages of the manual."""

import re

from .programs import CLIENTS


def block_of(page: str, containing: str) -> str:
    """Returns the first block of Python that has this text. The page's path begins in the folder `clients`."""
    blocks: list[str] = re.findall(r"```python\n(.*?)```", (CLIENTS / page).read_text(), re.DOTALL)
    return next(block for block in blocks if containing in block)
