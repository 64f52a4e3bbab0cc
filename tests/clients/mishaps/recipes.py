"""How to install and start each recipe, and why the others are left out.

To test a job of your own, write a worker whose steps call `shop.call(STEP, key)`. Describe each
path through its handler in a file, and pass that file to `run.py --recipes`:

    from recipes import KEYED, LOCAL, UNKEYED, Job

    RECIPES = [
        Job(
            "python/signup",
            file="signup.py",  # absolute, or relative to the repository
            queue="signups",
            setup=["tenure pool create licences 5"],
            steps={"licence": LOCAL, "account": KEYED, "sms": UNKEYED},
            calls=["reservations:reserve"],  # HTTP paths without /v1/
            result="welcome",
            available=4,
        )
    ]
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
    # The program, if it is not among the recipes of its language.
    file: str = ""
    # Whether it reaches the provider through Stripe's library or SMTP, instead of plain HTTP.
    uses_libraries: bool = False

    def __post_init__(self):
        self.language, self.stem = re.split("[/:]", self.name)[:2]
        self.source = ROOT / (self.file or SOURCES[self.language].replace("*", self.stem))
        directory = self.source.parent if self.language == "shell" else ROOT / f"clients/{self.language}/recipes"
        self.schema_file = directory / "schema.sql"
        # Seconds that outlast the recipe's leases and time limits. A client's attempt has 15 s.
        # Holds, jobs, the gate and `tenure once` have limits of about a minute.
        self.long_wait = 70 if self.pool or self.queue or self.language == "shell" else 20

    def relies_on_keys(self):
        return self.has_keys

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
                text = f'exec curl -fsS -X POST "$PROVIDER/effect?{key}"'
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
# with 402. A local step calls no provider.
KEYED, UNKEYED, DECLINED, LOCAL = "keyed", "unkeyed", "declined", "local"


@dataclasses.dataclass
class Job(Recipe):
    """One path through a handler with steps, and how it must end."""

    # The steps on this path, and what each one does. A step calls the provider under its own name.
    steps: dict = dataclasses.field(default_factory=dict)
    # Further calls of Tenure's API, before which the worker is killed.
    calls: tuple = ()
    # What the handler returns.
    result: object = None
    # How many units of all pools are available in the end.
    available: int = 0
    # Whether its steps use `retryable_if_refused`, so that a refusal must not need a decision.
    retries_refusals: bool = False
    # The job that this one enqueues, for another worker.
    follow_up: Job | None = None

    def relies_on_keys(self):
        return KEYED in self.steps.values()

    def all_steps(self):
        return self.steps | (self.follow_up.steps if self.follow_up else {})

    def install(self, directory):
        command = super().install(directory)
        if self.follow_up:
            # Outside of `directory`, which is copied for each cell.
            files = directory.with_name(f"{directory.name}-follow-up")
            (directory / "follow-up.sh").write_text(f"cd {files} && exec {self.follow_up.install(files)}")
        return command


def mail(language, uses_libraries=False):
    stem = "worker_pool" if language == "python" else "worker-pool"
    return Job(
        f"{language}/{stem}{':smtp' if uses_libraries else ''}",
        queue="mails",
        payload="1",
        steps={"mail": UNKEYED},
        retries_refusals=True,
        uses_libraries=uses_libraries,
    )


def checkout(language):
    def path(variant, stock, **fields):
        setup = [f"tenure pool create lamps {stock}"]
        return Job(f"{language}/checkout{variant}", queue="checkouts", setup=setup, **fields)

    paid = path(
        "",
        stock=2,
        steps={"stock": LOCAL, "charge": KEYED, "receipt": LOCAL},
        calls=["reservations:reserve", "queues:enqueue"],
        result="paid",
        available=1,
        follow_up=mail(language),
    )
    declined = path(
        ":declined",
        stock=2,
        steps={"stock": LOCAL, "charge": DECLINED, "restock": LOCAL},
        calls=["pools:return"],
        result="declined",
        available=2,
        without=("stock|charge-kill-at-begin", "nothing is declined yet"),
    )
    sold_out = path(":sold-out", stock=0, steps={"stock": LOCAL}, result="sold out")

    def with_stripe(job, variant, **fields):
        name = f"{language}/checkout:{variant}"
        without = ("(?!charge|kill-at-ack)|charge-kill-at-begin", "the library makes no difference there")
        return dataclasses.replace(job, name=name, uses_libraries=True, without=without, **fields)

    yield from (paid, declined, sold_out)
    yield with_stripe(paid, "stripe", follow_up=mail(language, uses_libraries=language != "go"))
    yield with_stripe(declined, "stripe-declined")


def charge_queue(name):
    return Job(name, queue="charges", steps={"charge": KEYED})


REPORT = {"has_keys": True, "without": ("next-day", "a report replaces an earlier one, however old that is")}
OUTBOX = {"table": "tenure_outbox", "without": ("restart|restore", "only the relay calls Tenure")}
RECIPES = [
    *checkout("python"),
    *checkout("typescript"),
    *checkout("go"),
    Recipe("python/charge_once", "ann", has_keys=True),
    Recipe("python/charge_settled", "ann"),
    Recipe("python/charge_web", path="orders/1/charge"),
    charge_queue("python/charge_queue"),
    Recipe("python/cron_once", **REPORT),
    Recipe("python/cron_once_postgres", table="report"),
    Recipe("python/enqueue_on_commit", "ann", **OUTBOX),
    Recipe("python/last_seat", "ann", pool="finale", has_keys=True),
    Recipe(
        "python/welcome_once",
        queue="customers",
        sqlite_table="credit",
        without=("(?!repeat-later|restore)", "SQLite runs inside the recipe, where no call can be intercepted"),
    ),
    mail("python"),
    mail("python", uses_libraries=True),
    Recipe("typescript/charge-once", path="charges"),
    Recipe("typescript/charge-order", "ann"),
    charge_queue("typescript/charge-queue"),
    Recipe("typescript/cron-once", **REPORT),
    Recipe("typescript/cron-once-postgres", table="report"),
    Recipe("typescript/enqueue-on-commit", "ann", **OUTBOX),
    Recipe("typescript/last-seat", "ann", pool="concert", has_keys=True),
    Recipe("typescript/welcome-once", queue="customers", table="credit"),
    mail("typescript"),
    mail("typescript", uses_libraries=True),
    Recipe("go/charge-once", "ann"),
    Recipe("go/charge-once-http", "127.0.0.1:$PORT", path="orders/1"),
    charge_queue("go/charge-queue"),
    Recipe("go/cron-once", "monday", **REPORT),
    Recipe("go/cron-once-postgres", "monday", table="report"),
    Recipe("go/last-seat", "ann", pool="concert", has_keys=True),
    Recipe("go/outbox-postgres", "ann", **OUTBOX),
    Recipe(
        "go/welcome-once",
        queue="customers",
        counter="credit/",
        without=("refusal|error-after|kill-before", "its only call comes after the effect, and cannot fail"),
    ),
    mail("go"),
    Recipe("shell/charge-once", "tenure once order-51 sh charge.sh 51", script="charge.sh"),
    Recipe("shell/charge-once:keys", "tenure once order-53 --wait ...", has_keys=True, script="pay.sh"),
    Recipe("shell/charge-once-http", "tenure gate ...:8080", path="effect"),
    Recipe(
        "shell/charge-queue", "tenure queue work charges sh collect.sh", has_keys=True, queue="charges", script="pay.sh"
    ),
    Recipe("shell/cron-once", 'tenure once "report=...', script="report.sh", **REPORT),
    Recipe("shell/last-seat", "sh buy.sh ann", pool="finale", has_keys=True, script="pay.sh"),
    Recipe("shell/welcome-once", "tenure queue work customers sh welcome.sh", queue="customers", table="credit"),
    Recipe("shell/worker-pool", "tenure queue work news sh send.sh", queue="news", script="mail.sh"),
]
EXCLUDED = {
    "python/shop|typescript/provider": "is not a recipe",
    ".*/(live.settings|front.end)": "only reads",
    ".*/service.instance": "only registers itself, which may be repeated",
    ".*/(one.leader|leader.postgres|lead.safely|nightly-job)": "promises one holder at a time, and may run again",
    ".*/wiki.page": "writes only to Tenure, and a repeat is a new edit",
    "python/fan_out": "charges as charge_queue does, and examples/payouts runs its join under faults",
    "shell/cron-once-postgres": "overwrites one row, so there is nothing to count",
}


def check_that_all_are_known():
    for language, pattern in SOURCES.items():
        for file in ROOT.glob(pattern):
            name = f"{language}/{file.parent.name if language in ('go', 'shell') else file.stem}"
            is_known = any(re.fullmatch(it, name) for it in [*EXCLUDED, *(it.name for it in RECIPES)])
            assert is_known, f"add {name} to RECIPES or EXCLUDED in {__file__}"
