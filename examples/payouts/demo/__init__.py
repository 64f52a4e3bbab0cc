"""The simulation, which the demo and the tests share. The application does not import it."""

import os

import django

os.environ["DJANGO_SETTINGS_MODULE"] = "marketplace.settings"
os.environ["no_proxy"] = "127.0.0.1"
django.setup()
