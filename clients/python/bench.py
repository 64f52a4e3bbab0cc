"""Benchmarks this client against the Python client for Redis.

    pip install . redis
    python bench.py --tenure 127.0.0.1:2379 --redis 127.0.0.1:6379 --clients 16 --seconds 5

The work is a put and a get of 256 bytes, a lock that is acquired and released, and `once` with a
new key. All callers share one client. They are threads, or tasks with `--asyncio`. Each caller uses
its own keys, and makes one call after another. The program prints a line of JSON for each
measurement. `cpu_us` is the processor time of this process for each piece of work.
"""

import argparse
import asyncio
import itertools
import json
import secrets
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import redis
import redis.asyncio
import tenure

VALUE = "x" * 256
RESULT = "done"
TTL = 15
# How long Redis keeps the result of `once`: one day.
RETENTION = 24 * 3600

Work = Callable[[str], Any]
run_id, numbers = secrets.token_hex(4), itertools.count()


def new(key: str) -> str:
    return f"{key}/{run_id}/{next(numbers)}"


def works(ours: Any, theirs: Any, is_async: bool) -> dict[tuple[str, str], Work]:
    def hold(lock: Any) -> None:
        with lock:
            pass

    async def hold_async(lock: Any) -> None:
        async with lock:
            pass

    def claim(key: str) -> None:
        if theirs.set(key, "running", nx=True, ex=TTL):
            theirs.set(key, RESULT, ex=RETENTION)

    async def claim_async(key: str) -> None:
        if await theirs.set(key, "running", nx=True, ex=TTL):
            await theirs.set(key, RESULT, ex=RETENTION)

    held: Callable[[Any], Any] = hold_async if is_async else hold
    once: Work = claim_async if is_async else claim
    return {
        ("tenure", "put"): lambda key: ours.put(key, VALUE),
        ("redis", "put"): lambda key: theirs.set(key, VALUE),
        ("tenure", "get"): ours.get,
        ("redis", "get"): theirs.get,
        ("tenure", "lock"): lambda key: held(ours.lock(f"{key}/lock", ttl=TTL)),
        ("redis", "lock"): lambda key: held(theirs.lock(f"{key}/lock", TTL, blocking=False)),
        ("tenure", "once"): lambda key: ours.once(new(key), lambda _: RESULT, scope="bench"),
        ("redis", "once"): lambda key: once(new(key)),
    }


def in_threads(one: Work, keys: list[str], until: float) -> list[list[float]]:
    """Returns, for each caller, its start time and the end time of each of its calls."""

    def repeat(key: str) -> list[float]:
        times = [time.perf_counter()]
        while times[-1] < until:
            one(key)
            times.append(time.perf_counter())
        return times

    with ThreadPoolExecutor(len(keys)) as threads:
        return list(threads.map(repeat, keys))


async def in_tasks(one: Work, keys: list[str], until: float) -> list[list[float]]:
    async def repeat(key: str) -> list[float]:
        times = [time.perf_counter()]
        while times[-1] < until:
            await one(key)
            times.append(time.perf_counter())
        return times

    return await asyncio.gather(*map(repeat, keys))


async def measure(given: argparse.Namespace, ours: Any, theirs: Any) -> None:
    keys = [f"bench/{number}" for number in range(given.clients)]
    for (peer, work), one in works(ours, theirs, given.asyncio).items():
        if given.only not in (None, work):
            continue

        began, cpu = time.perf_counter(), time.process_time()
        try:
            if given.asyncio:
                callers = await in_tasks(one, keys, began + given.seconds)
            else:
                callers = in_threads(one, keys, began + given.seconds)
        except (tenure.TenureError, redis.RedisError) as error:
            sys.exit(f"{peer} {work}: {error}")
        seconds, cpu = time.perf_counter() - began, time.process_time() - cpu
        took = sorted(end - start for times in callers for start, end in itertools.pairwise(times))
        line = {
            "peer": peer,
            "work": work,
            "clients": given.clients,
            "per_second": round(len(took) / seconds, 1),
            "p50_ms": round(took[len(took) // 2] * 1000, 3),
            "p99_ms": round(took[len(took) * 99 // 100] * 1000, 3),
            "cpu_us": round(cpu / len(took) * 1e6),
        }
        print(json.dumps(line), flush=True)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tenure", required=True, metavar="HOST:PORT")
    parser.add_argument("--redis", required=True, metavar="HOST:PORT")
    parser.add_argument("--clients", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument(
        "--only", choices=["put", "get", "lock", "once"], help="measure only this work"
    )
    parser.add_argument("--asyncio", action="store_true", help="measure the clients for asyncio")
    given = parser.parse_args()
    url = f"redis://{given.redis}"
    if given.asyncio:
        async with tenure.AsyncClient(given.tenure) as ours, redis.asyncio.from_url(url) as theirs:
            await measure(given, ours, theirs)
    else:
        await measure(given, tenure.Client(given.tenure), redis.Redis.from_url(url))


if __name__ == "__main__":
    asyncio.run(main())
