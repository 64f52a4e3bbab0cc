import tenure
from shop import send_mail


def welcome(job: tenure.Job) -> None:
    def send(attempt: tenure.Attempt) -> None:
        with tenure.retryable_if_refused():
            send_mail(job.text)

    tenure.once({"mail": "welcome", "to": job.text}, send, wait=60)


tenure.exit_on_sigterm()
tenure.worker("mails", welcome, concurrency=4).run()
