import datetime

import tenure
from shop import write_report

today = datetime.date.today()
tenure.once(
    f"report={today}",
    lambda attempt: write_report(attempt.effect_key),
    wait=7200,
    on_unknown="retry",
)
