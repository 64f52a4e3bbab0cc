import os

SECRET_KEY = "only-for-the-example"
ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
INSTALLED_APPS = ["marketplace"]
ROOT_URLCONF = "marketplace.web"
TIME_ZONE = "Europe/Berlin"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ.get("DATABASE_FILE", "db.sqlite3"),
        # Several processes write. Without IMMEDIATE, a transaction that reads first would fail with
        # "database is locked" instead of waiting for its turn.
        "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 30, "init_command": "pragma journal_mode = wal"},
    }
}

LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stdout": {"class": "logging.StreamHandler", "stream": "ext://sys.stdout"}},
    "loggers": {"marketplace": {"handlers": ["stdout"], "level": "INFO"}},
}

BANK_URL = os.environ.get("BANK_URL")
MAIL_URL = os.environ.get("MAIL_URL")
FINANCE_ADDRESS = "finance@example.org"

# A payout of at least this many cents needs an approval.
LARGE_PAYOUT = 1000_00

# Times are in seconds.
APPROVAL_TIMEOUT = float(os.environ.get("APPROVAL_TIMEOUT", 8 * 3600))
REPORT_DEADLINE = 12 * 3600
# The bank makes a transfer within this time of the request, or never.
TRANSFER_TIME_MAX = float(os.environ.get("TRANSFER_TIME_MAX", 120))
