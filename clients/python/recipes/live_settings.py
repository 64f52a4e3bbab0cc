import json
import time

import tenure


def parse_rate(text: str) -> int:
    return int(json.loads(text)["rate"])  # any error refuses the version


rate = tenure.settings("app/limits", 10, parse=parse_rate, file="limits.last")
while True:
    print("the rate is", rate.value, flush=True)
    time.sleep(0.2)
