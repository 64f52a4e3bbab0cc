"""The programs of the guides to Celery and Kafka, with the real libraries.

Only the suite `own-clients/python-frameworks` installs those libraries and runs this file.
"""

import json
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from typing import Any

import confluent_kafka
import pytest
import tenure
from conftest import Programs
from pages import CELERY, KAFKA, example
from patience import LONG, SOON, until
from tenure.testing import Server

# A replacement for `shop.py` that records every request, and never answers the first one.
HANGING_SHOP = """
import os
import pathlib
import threading

def charge(order, key):
    is_first = not os.path.exists("requests.log")
    pathlib.Path("pid").write_text(str(os.getpid()))
    with open("requests.log", "a") as log:
        log.write(f"order {order} {key}\\n")

    if is_first:
        threading.Event().wait()
    return f"receipt for order {order}"
"""


@pytest.fixture(autouse=True)
def empty_server(tenure_server: Server, programs: Programs) -> None:
    programs.environment["TENURE_ENDPOINTS"] = tenure_server.endpoint


def save(programs: Programs, file: str, code: str, address: str, replacement: str) -> None:
    assert address in code
    (programs.directory / file).write_text(code.replace(address, replacement))


def read_until(program: subprocess.Popen[str], pattern: str) -> str:
    """Reads a program's output up to the next match, and returns that match."""
    assert program.stdout
    for line in program.stdout:
        print(line, end="")  # pytest shows this if the test fails.
        if found := re.search(pattern, line):
            return found[0]
    pytest.fail(f"the program ended without printing `{pattern}`")


def kill_during_the_charge(programs: Programs, server: Server) -> None:
    """Kills the process that waits for `HANGING_SHOP`. Nobody has to wait for its ttl."""
    until(lambda: programs.lines("requests.log"), "the charge")
    server.expire_attempt(42)
    os.kill(int(programs.lines("pid")[0]), signal.SIGKILL)


def stored_receipt() -> object:
    return tenure.once(42, lambda attempt: "nothing was stored", scope="charge").result


# Celery.

RECEIPT = "'receipt for order 42'"


@pytest.fixture
def tasks(programs: Programs) -> None:
    """Saves `tasks.py` with a broker that needs no server."""
    code = example(CELERY, "def charge_order")
    broker = f"sqla+sqlite:///broker.db?timeout={SOON}"
    save(programs, "tasks.py", code, "redis://127.0.0.1:6379", broker)


def start_celery(programs: Programs, *arguments: str) -> subprocess.Popen[str]:
    return programs.start("-m", "celery", "-A", "tasks", *arguments)


def send_task(programs: Programs) -> None:
    call = start_celery(programs, "call", "tasks.charge_order", "--args", "[42]")
    output, _ = call.communicate(timeout=SOON)
    assert call.returncode == 0, output


def start_worker(programs: Programs) -> subprocess.Popen[str]:
    return start_celery(programs, "worker", "--loglevel", "info", "--concurrency", "2")


def next_result(worker: subprocess.Popen[str]) -> str:
    """Waits until a task has ended for good, and returns its result or its error."""
    return read_until(worker, "(succeeded in|raised unexpected).*").partition(": ")[2]


def test_a_task_that_is_sent_twice_charges_once(programs: Programs, tasks: None) -> None:
    send_task(programs)
    send_task(programs)

    worker = start_worker(programs)
    results = [next_result(worker), next_result(worker)]

    assert results == [RECEIPT, RECEIPT]
    assert len(programs.lines("charges.log")) == 1
    assert stored_receipt() == "receipt for order 42"


def test_a_task_is_retried_while_another_worker_runs_its_order(
    programs: Programs, tasks: None
) -> None:
    workers: list[subprocess.Popen[str]] = []

    def charge_elsewhere(attempt: tenure.Attempt) -> str:
        workers.append(start_worker(programs))
        read_until(workers[0], "Retry in .*InFlightError")
        return "the other receipt"

    send_task(programs)

    tenure.once(42, charge_elsewhere, scope="charge", ttl=LONG, on_unknown="retry")

    assert next_result(workers[0]) == "'the other receipt'"
    assert programs.lines("charges.log") == []


def test_a_task_is_repeated_with_the_same_effect_key_after_its_process_died(
    programs: Programs, tasks: None, tenure_server: Server
) -> None:
    (programs.directory / "shop.py").write_text(HANGING_SHOP)
    send_task(programs)
    worker = start_worker(programs)

    kill_during_the_charge(programs, tenure_server)

    assert next_result(worker) == RECEIPT
    first, second = programs.lines("requests.log")
    assert first == second


# Kafka.


@pytest.fixture
def producer(programs: Programs) -> Iterator[Any]:
    """Runs the mock cluster of librdkafka on a free port, and saves `consumer.py` for it."""
    with confluent_kafka.Producer({"test.mock.num.brokers": 1}) as producer:
        [broker] = producer.list_topics(timeout=SOON).brokers.values()
        code = example(KAFKA, "consumer.commit")
        save(programs, "consumer.py", code, "127.0.0.1:9092", f"{broker.host}:{broker.port}")
        yield producer


def publish(producer: Any, *orders: int) -> None:
    for order in orders:
        producer.produce("orders", json.dumps({"order": order}), partition=0)
    assert producer.flush(SOON) == 0


def committed_offset(producer: Any) -> int:
    [broker] = producer.list_topics(timeout=SOON).brokers.values()
    settings = {"bootstrap.servers": f"{broker.host}:{broker.port}", "group.id": "billing"}
    with confluent_kafka.Consumer(settings) as consumer:
        [partition] = consumer.committed([confluent_kafka.TopicPartition("orders", 0)], SOON)
    return int(partition.offset)


def test_an_order_that_is_published_twice_is_charged_once(
    programs: Programs, producer: Any
) -> None:
    publish(producer, 42, 42)

    consumer = programs.start("consumer.py")
    lines = [read_until(consumer, "^42 .*"), read_until(consumer, "^42 .*")]

    assert lines == ["42 charged", "42 was a duplicate"]
    assert len(programs.lines("charges.log")) == 1
    assert committed_offset(producer) == 2


def test_the_consumer_exits_without_a_commit_if_the_work_raises(
    programs: Programs, producer: Any
) -> None:
    (programs.directory / "shop.py").write_text("def charge(order, key): raise TimeoutError")
    publish(producer, 42)

    consumer = programs.start("consumer.py")
    output, _ = consumer.communicate(timeout=SOON)

    assert consumer.returncode == 1 and "TimeoutError" in output, output
    assert committed_offset(producer) == confluent_kafka.OFFSET_INVALID


def test_the_consumer_repeats_an_interrupted_charge_with_the_same_effect_key(
    programs: Programs, producer: Any
) -> None:
    effect_keys = []

    def time_out(attempt: tenure.Attempt) -> None:
        effect_keys.append(attempt.effect_key)
        raise TimeoutError

    with pytest.raises(TimeoutError):
        tenure.once(42, time_out, scope="charge", on_unknown="retry")
    publish(producer, 42)

    line = read_until(programs.start("consumer.py"), "^42 .*")

    assert line == "42 charged"
    assert programs.lines("charges.log") == [f"order 42 {effect_keys[0]}"]
