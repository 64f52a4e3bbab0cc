# Runs a scheduler on one machine at a time.
#
#     python one_leader.py ann:8080 &
#     python one_leader.py bob:8080 &
#
# If it is killed, the next candidate leads after 15 seconds, or at once after SIGTERM.

import sys

import tenure
from shop import do_a_step


def schedule(term: tenure.Term) -> None:
    while not term.wait_lost(timeout=0.1):  # ends as soon as another process may be the leader
        do_a_step(sys.argv[1])


tenure.exit_on_sigterm()
tenure.run_as_leader("scheduler", schedule, value=sys.argv[1])
