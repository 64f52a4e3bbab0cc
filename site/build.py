"""Checks that the generated pages are current, and builds the site. UPDATE=1 rewrites them."""

import difflib
import logging
import os
import pathlib
import sys

import charts
import reference
from mkdocs.commands.build import build
from mkdocs.config import load_config
from mkdocs.exceptions import Abort

ROOT = pathlib.Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"


def check_generated():
    expected = {DOCS / name: text for name, text in [*reference.pages(), *charts.files()]}
    stale = []
    for file in sorted({*expected, *DOCS.glob("reference/**/*.md"), *DOCS.glob("performance/*.svg")}):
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
        sys.exit(f"Out of date: {', '.join(stale)}\nRun `UPDATE=1 cargo xtask site`, and commit the result.")


def build_site():
    logging.basicConfig(format="%(message)s")
    try:
        build(load_config(str(ROOT / "site/mkdocs.yml")))
    except Abort as error:
        sys.exit(f"{error.message} Every link needs a target, and every page an entry in docs/README.md.")
    print("To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory target/site")


if __name__ == "__main__":
    check_generated()
    build_site()
