import tenure
from shop import send_mail


def mail(job: tenure.Job) -> None:
    def send(step: tenure.Attempt) -> None:
        with tenure.retryable_if_refused():
            send_mail(job.text)

    job.step("mail", send)


tenure.worker("mails", mail, concurrency=4).run()
