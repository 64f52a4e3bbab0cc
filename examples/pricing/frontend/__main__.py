"""Serves the front end with Flask's development server."""

import logging
import os

from . import create_app

logging.basicConfig(format="%(asctime)s %(message)s", datefmt="%H:%M:%S")
logging.getLogger("werkzeug").setLevel(logging.WARNING)

create_app().run(port=int(os.environ.get("PORT", 8000)))
