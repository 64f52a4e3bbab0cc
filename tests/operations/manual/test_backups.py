"""The guides to backups, to practising a restore and to upgrades."""

import datetime
import os

from launch import until

PAY = "tenure once order-1 -- sh -c 'echo paid >> payments'"
SERVE = "tenure serve --name n0 --data-dir /var/lib/tenure"


def await_backup(operator, location, value):
    """Writes a value, and waits until a restore of the location would contain it."""
    operator.run(f"tenure put marker {value}")
    revision = operator.run('tenure get marker -o json | grep -m1 -oP \'"revision": *"\\K[0-9]+\'').strip()
    restore = f"tenure restore {location} --until {revision} --data-dir trial --name n0 --clone"
    operator.wait_for(f"rm -rf trial; {restore}")


def test_a_clone_has_the_data_from_before_a_mistake(operator):
    operator.start(SERVE)
    operator.wait_for("tenure put price 30")
    [run], check = map(str.splitlines, operator.blocks("operating/backup.md", "## Back up"))
    operator.start(run)
    await_backup(operator, "backup/tenure", "before")

    # The guide's time has whole seconds.
    time = datetime.datetime.now(datetime.UTC).replace(microsecond=0) + datetime.timedelta(seconds=2)
    until(lambda: datetime.datetime.now(datetime.UTC) > time + datetime.timedelta(seconds=1))
    operator.run("tenure del price")
    await_backup(operator, "backup/tenure", "after")
    operator.run("\n".join(check))

    [block] = operator.blocks("operating/restore.md", "## Practise a restore, or recover deleted data")
    restore, serve = block.replace("2030-01-31T14:05:00Z", f"{time:%FT%TZ}").splitlines()
    operator.run(restore)
    operator.start(serve)

    operator.wait_for("tenure --endpoints 127.0.0.1:12379 get price | grep -x 30")
    assert operator.attempt("tenure get price")[0] == 19


def test_a_member_that_knows_its_backup_creates_no_empty_cluster(operator):
    [block] = operator.blocks("operating/backup.md", "## Prevent an empty cluster")
    run, export = block.splitlines()
    operator.start(run)
    member = operator.start(f"{export}\n{SERVE}")
    operator.wait_for(PAY)
    await_backup(operator, "backup/tenure", "paid")

    operator.kill(member)
    operator.run("rm -r /var/lib/tenure")
    operator.start(f"{export}\n{SERVE}")

    operator.wait_for("tenure status 2>&1 | grep -i 'founds no cluster'")
    assert operator.attempt(PAY)[0] != 0
    assert (operator.directory / "payments").read_text() == "paid\n"


def test_an_encrypted_backup_in_s3_restores(operator):
    operator.run("mkdir -p s3/shop")
    flags = "--access=ID --secret=SECRET --region=eu-central-1 --quiet --port=127.0.0.1:9000"
    operator.start(f"{os.environ['S3_SERVER']} {flags} posix s3")
    operator.variables |= {"AWS_ENDPOINT_URL": "http://127.0.0.1:9000", "AWS_ALLOW_HTTP": "true"}
    member = operator.start(SERVE)
    operator.wait_for(PAY)

    [block] = operator.blocks("operating/backup.md", "## S3 and encryption")
    make_key, operator.exports, run = block.replace("BUCKET", "shop").splitlines()
    operator.run(make_key)
    operator.start(run)
    await_backup(operator, "s3://shop/tenure --key-file key", "paid")

    operator.kill(member)
    operator.run("rm -r /var/lib/tenure")
    operator.run("tenure restore s3://shop/tenure --key-file key --data-dir /var/lib/tenure --name n0 --replace")
    operator.start(SERVE)

    operator.wait_for(PAY)
    assert (operator.directory / "payments").read_text() == "paid\n"


def test_an_upgrade_begins_with_a_verified_backup_and_ends_with_finish(operator):
    operator.start(SERVE)
    operator.wait_for(PAY)
    operator.start(operator.blocks("operating/backup.md", "## Back up")[0])
    await_backup(operator, "backup/tenure", "paid")

    [verify] = operator.blocks("operating/upgrade.md", "# Upgrade and go back")
    [finish] = operator.blocks("operating/upgrade.md", "## Finish")

    assert "verified" in operator.run(f"ln -s bin/tenure .\n{verify}")
    assert "version 3" in operator.run(finish)
