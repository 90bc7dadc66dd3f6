"""The programs on the pages of the manual."""

import re

from .programs import CLIENTS


def block_of(page: str, containing: str, language: str = "python") -> str:
    """Returns the first block in that language that has this text. The page's path begins in the folder `clients`."""
    blocks: list[str] = re.findall(rf"```{language}\n(.*?)```", (CLIENTS / page).read_text(), re.DOTALL)
    return next(block for block in blocks if containing in block)
