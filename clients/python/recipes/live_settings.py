# Follows a limit that changes without a restart.
#
#     python live_settings.py &
#     tenure config put app/limits '{"rate": 100}'
#
# If it is killed, it starts with the newest value, or during an outage with the one in its file.

import json
import time

import tenure


def parse_rate(text: str) -> int:
    return int(json.loads(text)["rate"])  # any error refuses the version


rate = tenure.settings("app/limits", 10, parse=parse_rate, file="limits.last")
while True:
    print("the rate is", rate.value, flush=True)
    time.sleep(0.2)
