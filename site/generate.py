"""Checks that the generated pages and charts are current. UPDATE=1 rewrites them."""

import difflib
import os
import pathlib
import sys

import charts
import reference

ROOT = pathlib.Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"


def check_generated():
    expected = {DOCS / name: text for name, text in [*reference.pages(), *charts.files()]}
    pages = [it for it in DOCS.glob("reference/**/*.md") if reference.NOTICE in it.read_text()]
    stale = []
    for file in sorted({*expected, *pages, *DOCS.glob("operating/performance/*.svg")}):
        old, new = file.read_text() if file.exists() else "", expected.get(file, "")
        if old == new:
            continue
        if os.environ.get("UPDATE") != "1":
            print(*list(difflib.unified_diff(old.splitlines(), new.splitlines(), n=0, lineterm=""))[2:12], sep="\n")
            stale.append(str(file.relative_to(ROOT)))
        elif new:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(new)
        else:
            file.unlink()
    if stale:
        sys.exit(f"Out of date: {', '.join(stale)}\nRun `UPDATE=1 cargo xtask generated`, and commit the result.")


if __name__ == "__main__":
    check_generated()
