"""The backup is damaged, and a restore saves what it can."""

import os
import pathlib
import shutil
import subprocess

import pytest

from clusters import find, hinted, refusal, request, run, tenure
from launch import TENURE, WAIT, environment, until

DAMAGED = 65


def flip_bit(file):
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)


def call_each(member, name, bodies):
    calls = [{"path": f"/v1/idempotency:{name}", "body": body} for body in bodies]
    batches = (member.call("batch", calls=calls[at : at + 100]) for at in range(0, len(calls), 100))
    return [reply["body"] for batch in batches for reply in batch["replies"]]


@pytest.fixture
def keys(lone, backup):
    """Finished keys. Every base of the stopped backup needs a record file with their results."""
    backup.kill()
    shutil.rmtree(backup.data)
    keys = [f"order-{n}" for n in range(2500)]
    call_each(lone, "once", [{"key": key, "result": {"body": os.urandom(100).hex()}} for key in keys])
    until(lambda: record_files(lone), "a record file")

    backup.follow(lone)
    backup.await_log("is verified")
    lone.pay("last")
    backup.await_stored(lone)
    backup.kill()
    return keys


def record_files(member):
    return sorted(pathlib.Path(member.data).glob("records-" + "?" * 16))


def parts_with(backup, files):
    contents = [file.read_bytes() for file in files]
    samples = [it[len(it) // 2 :][:64] for it in contents]
    return [part for part in backup.objects("parts") if any(it in part.read_bytes() for it in samples)]


@pytest.mark.parametrize(("damage", "mode"), [(flip_bit, []), (os.remove, ["--clone"])], ids=["flipped", "missing"])
def test_keys_with_lost_results_stay_used(lone, backup, keys, damage, mode):
    (part,) = parts_with(backup, record_files(lone)[:1])
    damage(part)
    lone.destroy()

    error = refusal(*lone.restore_command(*mode))
    lone.restore(*mode, find("--accept-loss", error))
    assert run("backup", "verify", backup.data).returncode == DAMAGED
    assert lone.start().has_paid("last")

    replies = call_each(lone, "begin", [{"key": key} for key in ["old", *keys]])
    lost = [it for it in replies if "replay" not in it]
    assert all("RESULT_NOT_RETAINED" in str(it) for it in lost)
    assert len(lost) == int(find(r"(\d+) idempotency", error))


def test_lost_results_return_with_the_file_from_another_backup(lone, backup, keys):
    scratch = lone.cluster.spare("scratch")
    scratch.restore("--clone", source=lone.save())
    flip_bit(*parts_with(backup, record_files(lone)[:1]))
    lone.restore("--accept-loss")
    assert "RESULT_NOT_RETAINED" in request(f"http://{lone.start().endpoint}/v1/idempotency:begin", {"key": "old"})[1]

    file = find(r"records-\w+", lone.await_alarm("RESULTS_MISSING", "copy the file from a restored backup"))
    # A running member would find the file only after some minutes.
    lone.kill()
    shutil.copy(f"{scratch.data}/{file}", lone.data)
    assert lone.start().has_paid("old")
    lone.await_healthy()


def test_a_damaged_snapshot_cannot_be_accepted(lone, backup, keys):
    for part in set(backup.objects("parts")) - set(parts_with(backup, record_files(lone))):
        flip_bit(part)
    lone.destroy()
    assert run(*lone.restore_command("--accept-loss")).returncode == DAMAGED


def test_a_store_that_fails_is_not_damage(lone, backup, keys, tmp_path):
    (part,) = parts_with(backup, record_files(lone)[:1])
    intact = part.rename(f"{backup.directory}/intact")
    # Reading a link to itself fails, even for root.
    part.symlink_to(part)
    lone.destroy()

    errors = tmp_path / "errors"
    with errors.open("w") as file:
        restore = subprocess.Popen([TENURE, *lone.restore_command("--accept-loss")], stderr=file, env=environment())
    try:
        until(lambda: "retrying" in errors.read_text(), "a retry")
    finally:
        intact.rename(part)
    assert restore.wait(WAIT) == 0
    assert lone.start().has_paid("old")


def test_a_wrong_key_is_not_damage(lone, backup):
    right, wrong = (["--key-file", lone.write(name, os.urandom(32).hex())] for name in ("right", "wrong"))
    backup.kill()
    shutil.rmtree(backup.data)
    backup.follow(lone, flags=right)
    backup.await_log("is verified")
    backup.kill()
    lone.destroy()

    assert run(*lone.restore_command("--accept-loss", *wrong)).returncode not in (0, DAMAGED)
    assert "--key-file" in refusal(*lone.restore_command("--accept-loss"))
    lone.restore(*right)
    assert lone.start().has_paid("old")


def test_a_damaged_log_is_restored_until_the_hinted_time(lone, backup):
    lone.pay("last")
    backup.await_stored(lone)
    backup.kill()
    flip_bit(backup.objects("log")[-1])
    lone.destroy()

    command = lone.restore_command()
    command += hinted(refusal(*command), "restore --until")[1:]
    tenure(*command, find("--accept-loss", refusal(*command)))
    assert lone.start().has_paid("old")
