"""The files of `docs/guides/recipes.md`."""

import re
from pathlib import Path
from types import ModuleType

from nodes import ROOT

BLOCKS = re.findall(r"^```\w*\n(.*?)^```", (ROOT / "docs/guides/recipes.md").read_text(), re.DOTALL | re.MULTILINE)
FILES = {re.findall(r"^# (\w+\.\w+)", block, re.MULTILINE)[0]: block for block in BLOCKS}


def load(name: str) -> ModuleType:
    module = ModuleType(name)
    exec(compile(FILES[f"{name}.py"], f"{name}.py", "exec"), vars(module))
    return module


def save_all(directory: Path) -> None:
    for name, text in FILES.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
