# Sends mails from a queue, and never sends one twice.
#
#     python worker_pool.py &
#     tenure queue put mails ada@example.org
#
# If it is killed in the middle, the mail has an unknown outcome, so the job needs a decision. If
# the mail server refuses the mail, the job is retried.

import tenure
from shop import send_mail


def mail(job: tenure.Job) -> None:
    def send(step: tenure.Attempt) -> None:
        with tenure.retryable_if_refused():
            send_mail(job.text)

    job.step("mail", send)


tenure.worker("mails", mail, concurrency=4).run()
