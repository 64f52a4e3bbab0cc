"""Every recipe passes the check unchanged, and so does every example of the guides that pays.

Only the outside world is replaced, by the modules in tests/clients/mishaps/world. guides.py has
the programs around the examples.
"""

import dataclasses
import json
import pathlib
import re
import shlex
import subprocess
import sys

sys.path.append(str(pathlib.Path(__file__).parents[1] / "clients/mishaps"))

import pytest

from checking import ROOT, report
from database import Postgres
from guides import EXAMPLES, LEFT_OUT, code_that_pays
from launch import TENURE
from recipes import SOURCES, Recipe
from routes import DECLINING, KEYED, LOOKUP, MAIL, REPORT, STOCK, STRIPE, UNKEYED, job, request

EXCLUSIVE = "exclusive = true\n"
ORDER = '{"order": "$ID"}'


@dataclasses.dataclass
class Case:
    """A recipe, and the rest of its check.toml."""

    recipe: Recipe
    file: str = ""
    # The worker for the jobs that the recipe enqueues.
    beside: Recipe | None = None
    # The check repeats a script until it exits with 0. A customer also stops at an error that
    # matches this pattern.
    final_error: str = ""
    # The query that prints the recipe's data in PostgreSQL, and the statements that prepare it.
    query: str = ""
    prepare: str = ""
    # A text of the recipe's command that stands for the order, or for the machine.
    replace: tuple = ()


def case(name, command="", file="", *, script="", uses_libraries=False, **fields):
    return Case(Recipe(name, command, script=script, uses_libraries=uses_libraries), file, **fields)


def checkouts(language, mail_worker):
    order = job("checkouts", ORDER) + STOCK
    stocked = 'setup = "tenure pool create lamps 2"\n'
    yield case(f"{language}/checkout", "", order + stocked + DECLINING + MAIL, beside=Recipe(mail_worker))
    yield case(f"{language}/checkout:sold-out", "", order + 'setup = "tenure pool create lamps 0"\n')
    if language == "go":
        yield case("go/checkout:stripe", "", order + stocked + STRIPE, uses_libraries=True)


def last_seat(name, pool, command="$ID", **fields):
    file = f'setup = "tenure pool create {pool} 2"\n' + STOCK + DECLINING
    return case(name, command, file, final_error="was declined|given back|status 100$", **fields)


def outbox(name, table, column):
    query = f"""select count(*) from {table} where {column} = '$ID'
        union all select count(*) from tenure_outbox where payload like '%$ID%'"""
    return case(name, "$ID", query=query, final_error="duplicate key")


def nightly_total(name, command=""):
    prepare = "select tenure_protect('report', 'report')"
    return case(name, command, query="select count(*) from report", prepare=prepare)


def pricing(name):
    prepare = "insert into prices values (100); select tenure_protect('prices', 'pricing')"
    return case(name, "", EXCLUSIVE, query="select cents from prices", prepare=prepare)


def writer(name, key):
    return case(name, "$PORT", EXCLUSIVE + f'state = "tenure get {key}"\n')


def with_sqlite(name, file, prepare, query):
    """The recipe opens shop.db in its directory, so each run starts it in $SCRATCH."""
    sqlite = "python -m sqlite3 $SCRATCH/shop.db"
    schema = (ROOT / "clients/python/recipes/schema.sql").read_text()
    execute = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])"
    setup = f'cp recipe/*.py $SCRATCH && python -c "{execute}" $SCRATCH/shop.db "{schema}{prepare}"'
    return case(name, "", f"setup = {json.dumps(setup)}\nstate = {json.dumps(f'{sqlite} "{query}"')}\n{file}")


CREDIT = "select cents from credit where customer = '$ID'"
CASES = [
    *checkouts("python", "python/worker_pool"),
    case("python/charge_once", "$ID", KEYED),
    case("python/charge_settled", "$ID", LOOKUP),
    Case(Recipe("python/charge_web", path="orders"), request("/orders/$ID/charge") + LOOKUP),
    case("python/charge_queue", "", job("charges", ORDER) + DECLINING),
    case("python/charge_queue:stripe", "", job("charges", ORDER) + STRIPE, uses_libraries=True),
    case("python/cron_once", "", REPORT),
    nightly_total("python/cron_once_postgres"),
    outbox("python/enqueue_on_commit", "orders", "id"),
    with_sqlite(
        "python/fan_out",
        job("months", "2027-01") + KEYED,
        "insert into invoice (id, month) values ('$ID', '2027-01')",
        "select is_paid from invoice",
    ),
    last_seat("python/last_seat", "finale"),
    writer("python/lead_safely", "report"),
    pricing("python/leader_postgres"),
    with_sqlite("python/welcome_once", job("customers"), "", CREDIT),
    case("python/worker_pool", "", job("mails") + MAIL),
    case("python/worker_pool:smtp", "", job("mails") + "[provider.PROVIDER]\n", uses_libraries=True),
    *checkouts("typescript", "typescript/worker-pool"),
    case("typescript/charge-once", "", request("/charges", '{"card": "$ID"}') + LOOKUP),
    case("typescript/charge-order", "$ID", LOOKUP),
    case("typescript/charge-queue", "", job("charges") + DECLINING),
    case("typescript/charge-queue:stripe", "", job("charges") + STRIPE, uses_libraries=True),
    case("typescript/cron-once", "", REPORT),
    nightly_total("typescript/cron-once-postgres"),
    outbox("typescript/enqueue-on-commit", "account", "email"),
    last_seat("typescript/last-seat", "concert"),
    pricing("typescript/leader-postgres"),
    writer("typescript/nightly-job", "report"),
    writer("typescript/one-leader", "plan"),
    case("typescript/welcome-once", "", job("customers"), query=CREDIT),
    case("typescript/worker-pool", "", job("mails") + MAIL),
    case("typescript/worker-pool:smtp", "", job("mails") + "[provider.PROVIDER]\n", uses_libraries=True),
    *checkouts("go", "go/worker-pool"),
    case("go/charge-once", "$ID", LOOKUP),
    case("go/charge-once-http", "127.0.0.1:$PORT", request("/orders/$ID") + LOOKUP),
    case("go/charge-queue", "", job("charges") + DECLINING),
    case("go/cron-once", "monday", REPORT),
    nightly_total("go/cron-once-postgres", "monday"),
    last_seat("go/last-seat", "concert"),
    writer("go/lead-safely", "address"),
    pricing("go/leader-postgres"),
    outbox("go/outbox-postgres", "orders", "id"),
    case(
        "go/welcome-once",
        "",
        job("customers")
        + 'state = "tenure counter get credit/$ID"\n[provider.PROVIDER]\n"POST /think" = { harmless = true }\n',
    ),
    case("go/worker-pool", "", job("mails") + MAIL),
    case("shell/charge-once", "tenure once order-51 ...", UNKEYED, script="charge.sh"),
    case("shell/charge-once:keys", "tenure once order-53 --wait ...", KEYED, script="pay.sh"),
    case("shell/charge-once-http", "tenure gate ...:8080", request("/charge", ORDER) + UNKEYED),
    case("shell/charge-queue", "tenure queue work charges sh collect.sh", job("charges") + DECLINING, script="pay.sh"),
    case("shell/cron-once", 'tenure once "report=...', REPORT, script="report.sh"),
    case(
        "shell/cron-once-postgres",
        'tenure once "total=...',
        query="select total from report where name = 'guarded'",
        prepare="insert into report values ('guarded', 0)",
    ),
    last_seat("shell/last-seat", "finale", "sh buy.sh ann", script="pay.sh", replace=("ann", "$ID")),
    case(
        "shell/lead-safely",
        "tenure elect main sh lead.sh bob",
        EXCLUSIVE,
        query="select address from leader",
        prepare="insert into leader values ('guarded', '')",
        replace=("bob", "$PORT"),
    ),
    case("shell/welcome-once", "tenure queue work customers sh welcome.sh", job("customers"), query=CREDIT),
    case("shell/worker-pool", "tenure queue work news sh send.sh", job("news") + MAIL, script="mail.sh"),
]
EXCLUDED = {
    "python/shop|typescript/provider": "is not a recipe",
    ".*/(live.settings|front.end)": "only reads",
    ".*/service.instance": "only registers itself, which may be repeated",
    "(python|go|shell)/one.leader": "writes nothing that a token could protect",
    ".*/wiki.page": "writes only to Tenure, and a repeat is a new edit",
}
SAMPLE = ["python/charge_once", "typescript/worker-pool", "go/checkout", "shell/charge-queue"]


@pytest.fixture(autouse=True)
def variables(monkeypatch, tmp_path_factory):
    monkeypatch.setenv("PROVIDER_TIMEOUT", "2")  # The fault `silence` lasts this long.
    monkeypatch.setenv("PYTHON", sys.executable)
    monkeypatch.setenv("NODE_EXTRA_CA_CERTS", "")  # Loading them would slow down each start of Node.
    monkeypatch.setenv("PATH", str(pathlib.Path(TENURE).parent), prepend=":")

    # Each check starts Python dozens of times, so the client must not be compiled each time.
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    monkeypatch.setenv("PYTHONPYCACHEPREFIX", str(tmp_path_factory.getbasetemp() / "bytecode"))


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as server:
        yield server


def use_database(case, postgres, directory, monkeypatch):
    """Returns the fields with which the recipe reaches an empty database."""
    connection = {"PGHOST": "127.0.0.1", "PGPORT": str(postgres.port), "PGUSER": "postgres", "DATABASE_URL": ""}
    for name, value in {**connection, "PGSSLMODE": "disable", "PGGSSENCMODE": "disable"}.items():
        monkeypatch.setenv(name, value)

    guards = subprocess.check_output([TENURE, "guard", "sql", "postgres"], text=True)
    reset = ["drop schema public cascade; create schema public", guards, case.recipe.schema_file.read_text()]
    (directory / "reset.sql").write_text(";\n".join([*reset, case.prepare]))
    psql = f"{postgres.programs}/psql -XqAt -v ON_ERROR_STOP=1"
    setup = f"{psql} -f reset.sql"
    fields = f"allow = [{postgres.port}]\nstate = {json.dumps(f'{psql} -c "{case.query}"')}\n"

    # Runs that have their own rows can share the tables.
    if "$ID" not in case.query:
        return f'{fields}setup = "{setup}"\n'
    subprocess.run(setup, shell=True, cwd=directory, check=True)
    return fields


def commands(case, directory):
    command = case.recipe.install(directory / "recipe")
    if case.replace:
        command = command.replace(*case.replace)
    if case.final_error:
        is_final = f'echo "$output status $?" | tee /dev/stderr | grep -qE {shlex.quote(case.final_error)}'
        command = f"if output=$({command} 2>&1); then echo done; else {is_final} && echo refused; fi"

    yield f"cd {'$SCRATCH' if 'shop.db' in case.file else 'recipe'} && {command}"
    if case.beside:
        yield f"cd beside && {case.beside.install(directory / 'beside')}"


def assert_passes(directory, text):
    # A `setup` that only prepares its own run's server or files does not disturb the others.
    result = report(directory, text, *([] if "reset.sql" in text else ["--parallel", "4"]))

    assert result["passed"], [(failure["repeat"], failure["summary"]) for failure in result["failures"]]


@pytest.mark.parametrize(
    "case",
    [pytest.param(it, id=it.recipe.name, marks=[pytest.mark.sample] * (it.recipe.name in SAMPLE)) for it in CASES],
)
def test_a_recipe_passes(tmp_path, monkeypatch, request, case):
    text = f"run = {json.dumps(list(commands(case, tmp_path)))}\n"
    if case.query:
        text += use_database(case, request.getfixturevalue("postgres"), tmp_path, monkeypatch)

    assert_passes(tmp_path, text + case.file)


@pytest.mark.parametrize("example", EXAMPLES, ids=lambda example: example.name)
def test_an_example_passes(tmp_path, example):
    text = f"run = {json.dumps(example.install(tmp_path))}\n"

    assert_passes(tmp_path, text + example.file)


@pytest.mark.sample
def test_no_recipe_is_forgotten():
    known = [*EXCLUDED, *(case.recipe.name for case in CASES)]

    for language, pattern in SOURCES.items():
        for file in ROOT.glob(pattern):
            name = f"{language}/{file.parent.name if language in ('go', 'shell') else file.stem}"
            assert any(re.fullmatch(it, name) for it in known), f"add {name} to CASES or EXCLUDED"


@pytest.mark.sample
def test_no_example_that_pays_is_forgotten():
    checked = [code for example in EXAMPLES for code in example.blocks()]
    recipes = [case.recipe.source.read_text() for case in CASES]

    for page, code in code_that_pays():
        is_left_out = any(page == name and part in code for name, part in LEFT_OUT)
        is_recipe = any(code in recipe for recipe in recipes)
        assert code in checked or is_recipe or is_left_out, f"add this code of {page} to guides.py:\n{code}"
