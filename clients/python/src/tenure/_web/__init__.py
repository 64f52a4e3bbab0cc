"""Part 5: web requests that run once.

`decorator.py` decides whether the handler runs, `middleware.py` records the response, and
`exchange.py` stores it.
"""
