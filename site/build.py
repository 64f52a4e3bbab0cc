"""Builds the documentation site, and fails on a dead link or a poor search."""

import logging
import os
import pathlib
import shutil
import subprocess
import sys

from mkdocs.commands.build import build
from mkdocs.config import load_config
from mkdocs.exceptions import Abort

ROOT = pathlib.Path(__file__).resolve().parents[1]


def build_site():
    logging.basicConfig(format="%(message)s")
    try:
        build(load_config(str(ROOT / "site/mkdocs.yml")))
    except Abort as error:
        sys.exit(f"{error.message} Every link needs a target, and every page an entry in docs/contents.md.")
    check_search()
    print("To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory target/site")


def check_search():
    if not shutil.which("node"):
        if os.environ.get("CI") == "true":
            sys.exit("The check of the search needs Node.")
        print("Skipped the check of the search: it needs Node.")
    elif subprocess.call(["node", "site/check_search.cjs", "target/site", "site/questions.txt"], cwd=ROOT):
        sys.exit("Too many searches miss. Use their words in a heading, or update site/questions.txt.")


if __name__ == "__main__":
    build_site()
