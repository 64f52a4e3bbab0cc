# Runs the nightly report once, although three machines have it in their crontab.
#
#     python cron_once.py
#
# If it is killed in the middle, another machine writes the report after 15 seconds. The effect key
# names the report, so the second one replaces the first.

import datetime
import math

import tenure
from shop import write_report

today = datetime.date.today()
tenure.once(
    today.isoformat(),
    lambda attempt: write_report(attempt.effect_key),
    scope="report",
    wait=7200,
    on_unknown="retry",
    retry_for=math.inf,
)
