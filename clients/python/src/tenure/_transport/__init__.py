"""Part 1: how a call reaches a server.

Start with `flows.py`, which explains how one piece of code serves threads and asyncio. `core.py`
makes the calls, and `context.py` is how the higher parts influence them.
"""
