"""The Python side of the benchmark, for Tenure and Dramatiq.

It takes a system and its server's address as arguments, and runs the commands that run.py
describes. A number of slots as a third argument selects a queue of steps.py.

A queue's `start_worker` returns a function that stops the worker and waits for its
acknowledgements.
"""

import itertools
import json
import pathlib
import sys
import threading
import time
from queue import SimpleQueue

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "harness"))

import dramatiq
import tenure
from dramatiq.brokers.redis import RedisBroker

import steps

BULK_SIZE = 100
TRICKLE_PAUSE_SECONDS = 0.01
PADDING = "x" * 235
DRAMATIQ_MIN_PREFETCH = 100


class TenureQueue:
    def __init__(self, address):
        self.client = tenure.Client(address)

    def enqueue(self, payload):
        self.client.enqueue("bench", payload)

    def enqueue_many(self, payloads):
        transaction = tenure.Transaction()
        for payload in payloads:
            transaction = transaction.enqueue("bench", payload)
        self.client.transaction(transaction)

    def start_worker(self, slots, handle):
        worker = self.client.worker("bench", lambda job: handle(job.json()), concurrency=slots)
        thread = threading.Thread(target=worker.run, daemon=True)
        thread.start()

        def stop():
            worker.stop()
            thread.join()

        return stop


class DramatiqQueue:
    def __init__(self, address):
        # Each of the worker's threads may need a connection.
        self.url = f"redis://{address}?max_connections=1000"
        self.producer = self.new_actor(lambda _: None)

    def new_actor(self, handle):
        """Each actor gets its own broker, because a stopped worker leaves its middleware there."""
        broker = RedisBroker(url=self.url)
        broker.emit_after("process_boot")
        return dramatiq.actor(handle, actor_name="bench", queue_name="bench", broker=broker)

    def enqueue(self, payload):
        self.producer.send(payload)

    def enqueue_many(self, payloads):
        """Dramatiq has no bulk call."""
        for payload in payloads:
            self.enqueue(payload)

    def start_worker(self, slots, handle):
        worker = dramatiq.Worker(self.new_actor(handle).broker, worker_threads=slots)
        worker.queue_prefetch = max(worker.queue_prefetch, DRAMATIQ_MIN_PREFETCH)
        worker.start()
        return worker.stop


def payloads(first_id, count):
    return [{"id": first_id + index, "padding": PADDING} for index in range(count)]


class Benchmark:
    def __init__(self, queue):
        self.queue = queue

    def enqueue(self, first_id, count):
        for payload in payloads(first_id, count):
            self.queue.enqueue(payload)

    def bulk(self, first_id, count):
        jobs = payloads(first_id, count)
        for start in range(0, count, BULK_SIZE):
            self.queue.enqueue_many(jobs[start : start + BULK_SIZE])

    def concurrent(self, first_id, count):
        self.queue.enqueue_many(payloads(first_id, count))

    def work(self, count, slots, handler_ms):
        self.ran_ids = []
        # Receives the time at which the backlog's last job ran, and that of each later job.
        self.ran_at = SimpleQueue()
        # Unlike the length of the list, this gives each thread a different number.
        runs = itertools.count(1)

        def handle(payload):
            if handler_ms:
                time.sleep(handler_ms / 1000)
            self.ran_ids.append(payload["id"])
            if next(runs) >= count:
                self.ran_at.put(time.perf_counter())

        self.stop_worker = self.queue.start_worker(slots, handle)
        self.ran_at.get()

    def trickle(self, first_id, count):
        delays_ms = []
        for payload in payloads(first_id, count):
            time.sleep(TRICKLE_PAUSE_SECONDS)
            sent_at = time.perf_counter()
            self.queue.enqueue(payload)
            delays_ms.append(1000 * (self.ran_at.get() - sent_at))
        return delays_ms

    def stop(self):
        self.stop_worker()
        return self.ran_ids


def main(system, address, slots=None):
    if slots:
        queue = steps.QUEUES[system](address, int(slots))
    else:
        queue = {"tenure": TenureQueue, "dramatiq": DramatiqQueue}[system](address)
    benchmark = Benchmark(queue)
    print('"ready"', flush=True)

    for line in sys.stdin:
        arguments = json.loads(line)
        command = getattr(benchmark, arguments.pop("name"))
        print(json.dumps(command(**arguments)), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
