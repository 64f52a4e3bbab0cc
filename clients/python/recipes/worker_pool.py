import tenure
from shop import send_mail


def welcome(job: tenure.Job) -> None:
    mail = {"mail": "welcome", "to": job.text}
    tenure.once(mail, lambda attempt: send_mail(job.text), ttl=3, wait=60, on_unknown="skip")


tenure.exit_on_sigterm()
tenure.worker("mails", welcome, concurrency=4, visibility=5).run()
