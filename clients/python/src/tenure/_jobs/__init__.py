"""Part 4: queues, and the workers that run their jobs.

Producers use `queues.py` and `handles.py`. `worker.py` receives a job, `job.py` is what its handler
sees, and `steps.py` runs the handler's steps. `attempt.py` has the rules that they all follow.
"""
