import sys

import tenure
from shop import compute_report

tenure.exit_on_sigterm()
with tenure.lock("report", wait=60):
    report = compute_report(sys.argv[1])
    tenure.put("report", report)  # refused if the lock was lost
