"""Part 2: sessions, locks and leaders.

Start with `lease.py`, which decides how long this process may act.
"""
