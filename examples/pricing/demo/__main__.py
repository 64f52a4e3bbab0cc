"""Starts everything, says who leads, and deploys at SIGUSR1."""

import os
import signal
import sys
import threading
import time

from .programs import require_modules

require_modules()

from .system import ROOT, System  # noqa: E402

# The commands in the README read these files.
DEMO_PID = ROOT / "demo.pid"
LEADER_PID = ROOT / "leader.pid"
DATABASE_URL = ROOT / "database.url"


def show(name, line):
    sys.stdout.write(f"{name:8} | {line}\n")


def main():
    sys.stdout.reconfigure(line_buffering=True)
    wants_deployment = threading.Event()
    signal.signal(signal.SIGUSR1, lambda number, frame: wants_deployment.set())

    port = int(os.environ.get("PORT", 8000))
    # A short TTL shortens the reader's wait for a failover.
    system = System({"LEASE_TTL": "5s"}, web_port=port, tenure_port=port + 1, show=show)
    show("demo", "building the replica, and starting everything")

    with system:
        for file in DEMO_PID, LEADER_PID, DATABASE_URL:
            system.callback(file.unlink, missing_ok=True)
        DATABASE_URL.write_text(f"{system.database_url}\n")
        DEMO_PID.write_text(f"{os.getpid()}\n")

        show("demo", f"the front end:   {system.url}")
        show("demo", f"the dashboard:   http://{system.endpoint}")
        show("demo", f"for `tenure`:    export TENURE_ENDPOINTS={system.endpoint}")
        supervise(system, wants_deployment)


def supervise(system, wants_deployment):
    announced = None
    while True:
        system.check_processes()
        replace_dead_replicas(system)

        leader = system.leader()
        if leader and leader != announced:
            announced = replica, _ = leader
            LEADER_PID.write_text(f"{replica.child.pid}\n")
            show("demo", f"{replica.name} leads. Its pid is {replica.child.pid}, and is in leader.pid")

        if wants_deployment.is_set():
            wants_deployment.clear()
            show("demo", "deploying")
            system.deploy()
            show("demo", "the deployment is complete")

        time.sleep(0.2)


def replace_dead_replicas(system):
    for replica in list(system.replicas.values()):
        # The reader may kill any replica that has started.
        replica.may_exit = True
        if replica.has_exited():
            show("demo", f"{replica.name} has exited, so a new replica replaces it")
            system.replace(replica)


try:
    main()
except KeyboardInterrupt:
    pass
except (RuntimeError, TimeoutError) as error:
    sys.exit(f"error: {error}")
