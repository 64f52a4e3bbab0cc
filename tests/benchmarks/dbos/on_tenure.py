"""Takes orders for checkout.py, which runs in another process."""

import tenure

from shop import serve

serve(lambda order: tenure.enqueue("checkouts", {"order": order}, key=order).result(wait=60))
