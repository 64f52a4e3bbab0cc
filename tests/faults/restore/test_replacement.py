"""A machine is replaced by one with the same name and an empty disk."""

from clusters import request
from launch import until


def test_a_replacement_that_boots_early_waits_until_its_namesake_is_gone(cluster):
    first, second, old = cluster
    voters = first.voters()
    new = cluster.spare(old.name)
    new.flags += ["--cluster", ",".join(f"{it.name}={it.peer}" for it in (first, second, new))]

    # The warning is repeated after half a minute.
    new.start(wait=False).until(lambda: new.log().count("takes its place when it has gone") > 1, "two warnings")
    old.kill()
    old.start().await_healthy()
    assert first.voters() == voters

    old.kill()
    assert new.start().has_paid("old")
    until(lambda: new.status()["member_id"] in first.voters(), "its vote")

    # The old machine must not wait for the seat in its turn.
    assert "another process is connected" in old.start(wait=False).await_failure()


def test_an_empty_member_does_not_tell_the_backup_that_it_needs_no_login(cluster):
    empty = cluster[0]
    cluster.kill()
    empty.destroy()
    empty.start(wait=False).until(empty.status, "its port")

    _, text = request(f"http://{empty.endpoint}/v1/access:login", {"user": "backup", "password": "secret"})

    assert "NO_QUORUM" in text
