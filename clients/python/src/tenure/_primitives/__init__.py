"""Part 6: the other primitives.

These are keys and transactions, watches, counters, followers, settings, the registry, and
reservations.
"""
