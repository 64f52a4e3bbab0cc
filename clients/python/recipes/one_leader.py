import sys

import tenure
from shop import do_a_step

tenure.exit_on_sigterm()
with tenure.leader("scheduler", value=sys.argv[1]) as lead:
    while True:
        lead.check()  # raises as soon as another process may be the leader
        do_a_step(sys.argv[1])
