import datetime

import tenure
from shop import write_report

today = datetime.date.today()
tenure.once(
    today.isoformat(),
    lambda attempt: write_report(attempt.effect_key),
    scope="report",
    wait=7200,
    on_unknown="retry",
)
