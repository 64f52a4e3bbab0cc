"""Part 3: work that runs once for each key. Steps and web requests build on it.

Start with `work.py`, which begins a record, runs the work, and stores its outcome.
"""
