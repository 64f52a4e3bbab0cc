"""How to install and start each recipe, and which of them meet the mishaps.

tests/check/test_recipes.py installs the recipes in the same way, and ensures that none is missing.
"""

import dataclasses
import json
import pathlib
import re
import shutil
import subprocess

ROOT = pathlib.Path(__file__).resolve().parents[3]
WORLD = ROOT / "tests/clients/mishaps/world"
SOURCES = {
    "python": "clients/python/recipes/*.py",
    "typescript": "clients/typescript/recipes/*.js",
    "go": "clients/go/recipes/*/main.go",
    "shell": "examples/shell/*/demo.sh",
}


@dataclasses.dataclass
class Recipe:
    # LANGUAGE/RECIPE, with `:VARIANT` for the second recipe of a demo.
    name: str
    # The arguments of the program. For the shell, a command of the demo or of its crontab,
    # where `...` is any text.
    command: str = ""
    # Whether the recipe assumes a provider that has one effect for each idempotency key.
    has_keys: bool = False
    # The queue of a worker, or the path of a web service. Other recipes run once for each request.
    queue: str = ""
    path: str = ""
    # The pool whose last seat the recipe sells.
    pool: str = ""
    # Where to count the effects, if not at the provider: in PostgreSQL, in SQLite or in Tenure.
    table: str = ""
    sqlite_table: str = ""
    counter: str = ""
    # The script of a demo that simulates the provider.
    script: str = ""
    # A pattern for the mishaps that cannot happen, and the reason.
    without: tuple = ()
    # The payload of the job or request.
    payload: str = '{"order":"1"}'
    # Commands that prepare the server.
    setup: tuple = ()
    # Whether it reaches the provider through Stripe's library or SMTP, instead of plain HTTP.
    uses_libraries: bool = False

    def __post_init__(self):
        self.language, self.stem = re.split("[/:]", self.name)[:2]
        self.source = ROOT / SOURCES[self.language].replace("*", self.stem)
        directory = self.source.parent if self.language == "shell" else ROOT / f"clients/{self.language}/recipes"
        self.schema_file = directory / "schema.sql"
        # Seconds that outlast the recipe's leases and time limits. A client's attempt has 15 s.
        # Holds, jobs, the gate and `tenure once` have limits of about a minute.
        self.long_wait = 70 if self.pool or self.queue or self.language == "shell" else 20

    def install(self, directory):
        """Puts the unchanged recipe beside our world, and returns the command that starts it."""
        directory.mkdir(parents=True)
        world = WORLD / "libraries" if self.uses_libraries else WORLD
        if self.language == "python":
            for file in self.source, world / "shop.py":
                shutil.copy(file, directory)
            if self.path:
                return f'"$PYTHON" -m gunicorn {self.stem}:app --threads 8 -b 127.0.0.1:$PORT --no-control-socket'
            return f'"$PYTHON" {self.source.name} {self.command}'
        if self.language == "typescript":
            client = ROOT / "clients/typescript"
            for file in self.source, world / "provider.js", client / "package.json":
                shutil.copy(file, directory)
            for name in "build", "node_modules":
                (directory / name).symlink_to(client / name)
            return f"node {self.source.name} {self.command}"
        if self.language == "go":
            return f"{self.build_go(directory)} {self.command}"
        return self.install_shell(directory)

    def install_shell(self, directory):
        texts = {file.name: re.sub(r"(?m)^#.*\n", "", file.read_text()) for file in self.source.parent.iterdir()}
        for name, text in texts.items():
            if name == self.script:
                key = re.search(r"\$TENURE_\w*KEY|\$1|$", text)[0]
                action = "charge" if name == "pay.sh" else name.removesuffix(".sh")
                text = f'exec sh {WORLD}/provider.sh {action} "{key}"'
            (directory / name).write_text(text)

        commands = (texts["demo.sh"] + texts.get("crontab", "")).replace("\\\n", "")
        printed = re.search(re.escape(self.command).replace(r"\.\.\.", ".*"), commands)
        assert printed, f"{self.source} does not run `{self.command}`"
        return printed[0].replace("http://127.0.0.1:8000", "$PROVIDER").replace(":8080", ":$PORT")

    def build_go(self, directory):
        # Stripe's library is in a module of its own, so that the client does not depend on it.
        if self.uses_libraries:
            world = module = WORLD / "stripe"
            package = f"tenure/recipes/{self.stem}"
        else:
            world, module, package = WORLD, self.source.parent, "."

        overlay = directory / "overlay.json"
        replace = {str(self.source.parents[1] / "world/world.go"): str(world / "world.go")}
        overlay.write_text(json.dumps({"Replace": replace}))

        program = directory.with_suffix(".bin")
        build = ["go", "build", "-buildvcs=false", "-ldflags=-s", "-overlay", overlay, "-o", program, package]
        subprocess.run(build, cwd=module, check=True)
        return program


# What a step does: it calls a provider that honours idempotency keys, ignores them, or responds
# with 402.
KEYED, UNKEYED, DECLINED = "keyed", "unkeyed", "declined"


@dataclasses.dataclass
class Job(Recipe):
    """One path through a handler with steps, and how it must end."""

    # The steps on this path that call the provider, each under its own name.
    steps: dict = dataclasses.field(default_factory=dict)
    # What the handler returns.
    result: object = None
    # How many units of all pools are available in the end.
    available: int = 0
    # The job that this one enqueues, for another worker.
    follow_up: Job | None = None

    def all_steps(self):
        return self.steps | (self.follow_up.steps if self.follow_up else {})

    def install(self, directory):
        command = super().install(directory)
        if self.follow_up:
            # Outside of `directory`, which is copied for each cell.
            files = directory.with_name(f"{directory.name}-follow-up")
            (directory / "follow-up.sh").write_text(f"cd {files} && exec {self.follow_up.install(files)}")
        return command


def mail(language):
    stem = "worker_pool" if language == "python" else "worker-pool"
    return Job(f"{language}/{stem}", queue="mails", payload="1", steps={"mail": UNKEYED})


def checkout(language):
    def path(variant, charge, **fields):
        setup, steps = ["tenure pool create lamps 2"], {"charge": charge}
        return Job(f"{language}/checkout{variant}", queue="checkouts", setup=setup, steps=steps, **fields)

    yield path("", KEYED, result="paid", available=1, follow_up=mail(language))
    yield path(":declined", DECLINED, result="declined", available=2)


def charge_queue(name):
    return Job(name, queue="charges", steps={"charge": KEYED})


OUTBOX = {"table": "tenure_outbox", "without": ("restart|restore", "only the relay calls Tenure")}
RECIPES = [
    *checkout("python"),
    *checkout("typescript"),
    *checkout("go"),
    Recipe("python/charge_once", "ann", has_keys=True),
    Recipe("python/charge_settled", "ann"),
    Recipe("python/charge_web", path="orders/1/charge"),
    charge_queue("python/charge_queue"),
    Recipe("python/cron_once", has_keys=True),
    Recipe("python/cron_once_postgres", table="report"),
    Recipe("python/enqueue_on_commit", "ann", **OUTBOX),
    Recipe("python/last_seat", "ann", pool="finale", has_keys=True),
    Recipe(
        "python/welcome_once",
        queue="customers",
        sqlite_table="credit",
        without=("(?!restore)", "SQLite runs inside the recipe, where no call can be intercepted"),
    ),
    mail("python"),
    Recipe("typescript/charge-once", path="charges"),
    Recipe("typescript/charge-order", "ann"),
    charge_queue("typescript/charge-queue"),
    Recipe("typescript/cron-once", has_keys=True),
    Recipe("typescript/cron-once-postgres", table="report"),
    Recipe("typescript/enqueue-on-commit", "ann", **OUTBOX),
    Recipe("typescript/last-seat", "ann", pool="concert", has_keys=True),
    Recipe("typescript/welcome-once", queue="customers", table="credit"),
    mail("typescript"),
    Recipe("go/charge-once", "ann"),
    Recipe("go/charge-once-http", "127.0.0.1:$PORT", path="orders/1"),
    charge_queue("go/charge-queue"),
    Recipe("go/cron-once", "monday", has_keys=True),
    Recipe("go/cron-once-postgres", "monday", table="report"),
    Recipe("go/last-seat", "ann", pool="concert", has_keys=True),
    Recipe("go/outbox-postgres", "ann", **OUTBOX),
    Recipe("go/welcome-once", queue="customers", counter="credit/"),
    mail("go"),
    Recipe("shell/charge-once", "tenure once order-51 ...", script="charge.sh"),
    Recipe("shell/charge-once:keys", "tenure once order-53 --wait ...", has_keys=True, script="pay.sh"),
    Recipe("shell/charge-once-http", "tenure gate ...:8080", path="effect"),
    Recipe(
        "shell/charge-queue", "tenure queue work charges sh collect.sh", has_keys=True, queue="charges", script="pay.sh"
    ),
    Recipe("shell/cron-once", 'tenure once "report=...', script="report.sh", has_keys=True),
    Recipe("shell/last-seat", "sh buy.sh ann", pool="finale", has_keys=True, script="pay.sh"),
    Recipe("shell/welcome-once", "tenure queue work customers sh welcome.sh", queue="customers", table="credit"),
    Recipe("shell/worker-pool", "tenure queue work news sh send.sh", queue="news", script="mail.sh"),
]
