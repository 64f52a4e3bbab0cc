"""Starts everything, places an order with each of six sellers, and pays them out."""

import contextlib
import os
import sys
import time

from marketplace.models import Payout

from .system import System, add_seller

# The cents that each seller earns, and what goes wrong at the bank.
SELLERS = {
    1: (25_00, None),
    2: (40_00, "loses-one-response"),
    3: (60_00, "closed"),
    4: (80_00, "loses-responses"),
    5: (15_00, "loses-requests"),
    6: (2500_00, None),
}

sys.stdout.reconfigure(line_buffering=True)
# The simulated bank is fast, so neither a retry nor a cleanup needs to wait for long.
os.environ["TRANSFER_TIME_MAX"] = "2"

with contextlib.suppress(KeyboardInterrupt), System(web_port=int(os.environ.get("PORT", 8000))) as system:
    print(f"Tenure's dashboard is at http://{system.endpoint}, and the application at {system.url}")
    system.provider.log = lambda line: sys.stdout.write(f"{line}\n")
    system.client.configure_queue("payouts", backoff_first=0.1)
    system.add_worker("worker", shows_output=True).start()

    for number, (cents, fault) in SELLERS.items():
        add_seller(system.provider, number, fault)
        system.post("/orders", id=100 + number, seller=number, cents=cents)
    system.until("the orders' mails are sent", lambda: len(system.provider.subjects("Order")) == len(SELLERS))

    system.start_run()
    open_payouts = Payout.objects.filter(state="open").values_list("key", flat=True)
    system.until("an approval is requested", lambda: system.provider.subjects("Please approve"))
    system.until("the other payouts have ended", lambda: open_payouts.count() <= 1)
    for key in open_payouts.all():
        command = f"curl -X POST {system.url}/payouts/{key}/approve"
        print(f"\nThe report waits for the last payout. To approve it, run:\n\n  {command}\n")

    while True:
        system.check_processes()
        time.sleep(1)
