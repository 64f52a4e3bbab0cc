"""The plan of the package: each part uses only itself and the parts before it."""

import ast
from importlib.util import resolve_name
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[1] / "src" / "tenure"
PARTS = ["_transport", "_leases", "_once", "_jobs", "_web", "_primitives"]
FACADE = ["__init__.py", "__main__.py", "_client.py", "_default.py", "testing.py"]


def upward_imports(package: str, source: str) -> list[str]:
    """Includes imports that are only for types, or inside functions."""
    imported: list[str] = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            imported += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            module = resolve_name("." * node.level + (node.module or ""), package)
            imported += [f"{module}.{alias.name}" for alias in node.names]

    level = PARTS.index(package.split(".")[1])
    allowed = [["tenure", part] for part in PARTS[: level + 1]]
    ours = [name for name in imported if name.split(".")[0] == "tenure"]
    return [name for name in ours if name.split(".")[:2] not in allowed]


def test_every_file_is_in_a_part_or_the_facade() -> None:
    entries = {file.relative_to(PACKAGE).parts[0] for file in PACKAGE.rglob("*.py")}

    assert entries == {*PARTS, *FACADE}


@pytest.mark.parametrize("part", PARTS)
def test_a_part_uses_nothing_above_it(part: str) -> None:
    for file in (PACKAGE / part).rglob("*.py"):
        package = ".".join(file.parent.relative_to(PACKAGE.parent).parts)

        assert upward_imports(package, file.read_text(encoding="utf-8")) == [], file


@pytest.mark.parametrize(
    "source",
    [
        "if TYPE_CHECKING: from .._jobs.job import Job",
        "def late(): from .. import _web",
        "from tenure import Client",
        "import tenure",
    ],
)
def test_a_hidden_upward_import_is_found(source: str) -> None:
    assert upward_imports("tenure._once", source)
