"""After a start from disk, new work waits until the backup has compared its history."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from clusters import request
from images import assert_holds_work, await_guard, backups, enqueue, lose_a_payment, receive, roll_back, take_images

WAITS = "new work waits up to 15 s"


def is_awaited(member):
    return any(it.get("awaited") for it in backups(member))


@pytest.mark.parametrize("is_late", [False, True])
def test_a_call_after_a_power_cut_waits_for_the_backup_and_succeeds(cluster, is_late):
    first = cluster[0]
    await_guard(first)
    if is_late:
        cluster.backup.kill()
    cluster.kill()
    cluster.start_members()

    with ThreadPoolExecutor() as pool:
        begun = pool.submit(first.begin, "new")
        cluster.backup.start(wait=False)
        assert "granted" in begun.result()

    assert "has not compared" not in first.log()


@pytest.mark.parametrize("is_late", [False, True])
def test_no_finished_job_is_delivered_before_the_hold(cluster, is_late):
    first = cluster[0]
    await_guard(first)
    enqueue(first)
    take_images(cluster)
    (job,) = receive(first)
    assert first.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"]}])
    cluster.backup.await_stored(first)

    if is_late:
        cluster.backup.kill()
    roll_back(cluster)
    assert not receive(first, wait_ms=1)
    cluster.backup.start(wait=False)

    assert not receive(first)
    assert_holds_work(first)


def test_a_backup_that_is_gone_for_good_delays_one_start(lone, backup):
    await_guard(lone)
    backup.kill()
    lone.kill()

    lone.start().await_log(WAITS)
    status = lone.tenure("status")
    assert WAITS in status and "healthy" in status
    with ThreadPoolExecutor() as pool:
        begun = pool.submit(lone.begin, "first")
        lone.tenure("sequence", "next", "invoice")
    assert "granted" in begun.result()
    lone.await_log("has not compared")

    lone.kill()
    assert "granted" in lone.start().begin("second")
    assert WAITS not in lone.log(lone.log_start)
    assert "no start waits for it" in lone.tenure("status")


def test_a_caller_with_a_request_id_is_told_to_retry(lone, backup):
    await_guard(lone)
    backup.kill()
    lone.kill()
    lone.start().await_log(WAITS)
    url, body = f"http://{lone.endpoint}/v1/sequences:next", {"name": "invoice", "request": {"uuid": 32 * "a"}}

    status, text = request(url, body)
    assert status == 503 and "STORE_UNAVAILABLE" in text

    backup.start(wait=False)
    await_guard(lone)
    assert request(url, body)[0] == 200


def test_an_acquire_that_is_cancelled_during_the_wait_is_not_granted_afterwards(lone, backup):
    lock = {"name": "report", "session": lone.call("sessions:create", ttl_ms=600_000)["id"]}
    await_guard(lone)
    backup.kill()
    lone.kill()
    lone.start().await_log(WAITS)

    with ThreadPoolExecutor() as pool:
        acquired = pool.submit(lone.call, "locks:acquire", **lock, wait_ms=60_000)
        lone.until(lambda: lone.call("locks:cancel-wait", **lock) or acquired.done(), "the cancellation")

    assert not acquired.result()


def test_a_second_backup_with_an_empty_location_does_not_end_the_wait(lone, backup):
    await_guard(lone)
    lose_a_payment(lone.cluster)

    lone.cluster.spare_backup().follow(lone)
    lone.until(lambda: any(int(it.get("compared_index", 0)) for it in backups(lone)), "its comparison")
    assert is_awaited(lone)

    backup.follow(lone)
    assert_holds_work(lone)


def test_the_first_start_after_a_restore_waits_for_no_backup(lone, backup):
    await_guard(lone)
    lone.cluster.lose_all_machines()
    lone.restore()

    assert "granted" in lone.start().begin("new")
    assert backups(lone) and WAITS not in lone.log(lone.log_start)


def test_a_running_backup_needs_no_check_of_its_password_after_a_start(lone, backup):
    password = lone.write("password", "secret")
    lone.tenure("user", "add", "root", "--password-file", password)
    lone.tenure("access", "enable")
    backup.follow(lone, flags=["--user=root", f"--password-file={password}"])
    backup.await_log("is verified")

    password.write_text("wrong")
    lone.kill()
    lone.start(wait=False).await_log(WAITS)

    lone.until(lambda: lone.log(lone.log_start).count("has compared its history") > 1, "the comparison")
