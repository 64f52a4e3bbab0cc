import tenure
from django.core.management.base import BaseCommand

from marketplace import jobs


class Command(BaseCommand):
    help = "Run the jobs of all queues."

    def handle(self, *args, **options):
        jobs.configure()

        tenure.worker(jobs.HANDLERS, concurrency=4).run()
