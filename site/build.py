"""Builds the documentation site, and fails on a dead link."""

import logging
import pathlib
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
        sys.exit(f"{error.message} Every link needs a target, and every page an entry in docs/README.md.")
    print("To read the site, run: python3 -m http.server --bind 127.0.0.1 --directory target/site")


if __name__ == "__main__":
    build_site()
