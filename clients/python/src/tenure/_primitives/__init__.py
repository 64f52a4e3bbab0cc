"""Part 6: the other primitives.

These are keys and transactions, watches, counters, settings, the registry, and reservations.
"""
