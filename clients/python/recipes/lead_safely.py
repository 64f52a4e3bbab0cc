# Writes a result under a lock.
#
#     python lead_safely.py ann
#
# If it is frozen in the middle, another machine gets the lock after 15 seconds, and the first one's
# write is refused when it wakes up.

import sys

import tenure
from shop import compute_report

tenure.exit_on_sigterm()
with tenure.lock("report", wait=60):
    report = compute_report(sys.argv[1])
    tenure.put("report", report)  # refused if the lock was lost
