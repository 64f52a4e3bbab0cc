"""The examples of the guides that pay, each in a program that defines the names it leaves open."""

import dataclasses
import datetime
import re
import shutil
import subprocess
import textwrap

from checking import ROOT
from recipes import WORLD
from routes import DECLINING, HAS_KEYS, KEYED, LOOKUP, MAIL, STOCK, job, request

PRELUDES = {
    "python": """\
import os
from datetime import datetime, timedelta

import tenure
from shop import *

ID = os.environ["ID"]
""",
    "js": """\
import { Client, ConflictError, FailedError, HeldError, Reject, effectKey } from "tenure-client";
import { CardError, call, findReceipt, pay } from "./provider.js";

const client = new Client();
const { ID, PORT } = process.env;
""",
    "go": """\
package main

import ("context"; "errors"; "fmt"; "log"; "net/http"; "os"; "time"; "tenure"; "tenure.dev/tests/clients/mishaps/world")

var _, _, _, _ = errors.Is, fmt.Print, http.Error, time.Now
var ID, ErrDeclined = os.Getenv("ID"), world.ErrDeclined

type Receipt = string

func pay(ctx context.Context, order, key string) (Receipt, error) { return world.Pay(ctx, key, order) }

func effect(action string) func(context.Context, tenure.Attempt) (string, error) {
    return func(ctx context.Context, it tenure.Attempt) (string, error) {
        return world.Call(ctx, action, "", it.EffectKey)
    }
}

func main() {
    client, err := tenure.New(tenure.Options{})
    if err == nil { err = run(context.Background(), client) }
    if err != nil { log.Fatal(err) }
}
""",
}
GO_MODULE = f"""module example
go 1.27
require (
    tenure v0.0.0
    tenure.dev/tests/clients/mishaps/world v0.0.0
)
replace tenure => {ROOT}/clients/go
replace tenure.dev/tests/clients/mishaps/world => {WORLD}
"""


def blocks(page, language):
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", (ROOT / page).read_text())


def code_that_pays():
    """Yields the page and the code of each example that mentions a payment."""
    for path in [ROOT / "README.md", *sorted(ROOT.glob("docs/guides/*.md"))]:
        page = str(path.relative_to(ROOT))
        for code in blocks(page, "(?:python|js|go|rust|java)"):
            if re.search(r"(?i)charge|\bpay(?!load)|refund", code):
                yield page, code


@dataclasses.dataclass
class Program:
    """Each line `CODE` of the frame stands for the example that contains the next of `parts`."""

    guide: str
    language: str
    parts: list
    frame: str = "CODE"

    def blocks(self):
        page = "README.md" if self.guide == "README" else f"docs/guides/{self.guide}.md"
        for part in self.parts:
            found = [code for code in blocks(page, self.language) if part in code]
            assert len(found) == 1, f"{page} has {len(found)} examples with `{part}`"
            yield found[0]

    def install(self, directory):
        """Returns the command that starts the program."""
        codes = self.blocks()
        text = re.sub(r"(?m)^( *)CODE$", lambda it: textwrap.indent(next(codes), it[1]), textwrap.dedent(self.frame))
        text = PRELUDES[self.language] + text

        directory.mkdir()
        if self.language == "python":
            for module in "shop.py", "bank.py":
                shutil.copy(WORLD / "shop.py", directory / module)
            (directory / "main.py").write_text(text)
            return f"python {directory.name}/main.py"
        if self.language == "js":
            for name in "build", "node_modules":
                (directory / name).symlink_to(ROOT / "clients/typescript" / name)
            for file in ROOT / "clients/typescript/package.json", WORLD / "provider.js":
                shutil.copy(file, directory)
            (directory / "main.js").write_text(text)
            return f"node {directory.name}/main.js"

        (directory / "go.mod").write_text(GO_MODULE)
        (directory / "main.go").write_text(text)
        subprocess.run(["go", "build", "-buildvcs=false", "-ldflags=-s", "-o", "main"], cwd=directory, check=True)
        return f"{directory.name}/main"


@dataclasses.dataclass
class Example:
    title: str
    program: Program
    # The rest of its check.toml.
    file: str
    # A command that gives the program its work, and a program that it needs.
    script: str = ""
    beside: Program | None = None

    @property
    def name(self):
        return f"{self.program.guide}/{self.title}/{self.program.language}"

    def blocks(self):
        return [*self.program.blocks(), *(self.beside.blocks() if self.beside else [])]

    def install(self, directory):
        commands = [self.script, self.program.install(directory / "example")]
        if self.beside:
            commands.append(self.beside.install(directory / "beside"))
        return [command for command in commands if command]


def examples(guide, title, file, script="", beside=None, **frames):
    """One example for each language. Its frame follows a part of the code to put there."""
    for language, (*parts, frame) in frames.items():
        yield Example(title, Program(guide, language, parts, frame), file, script, beside)


def keyed(*actions):
    return "".join(f'"POST /{action}" = {{ {HAS_KEYS} }}\n' for action in actions)


def go(body):
    return f"func run(ctx context.Context, client *tenure.Client) error {{\n{textwrap.dedent(body)}\n}}"


PAYMENT = request("/payments", '{"amount": 30}')
SERVE_FLASK = 'app.run(port=int(os.environ["PORT"]))'
ENDPOINTS = [
    *examples(
        "README",
        "endpoint",
        PAYMENT + KEYED,
        python=(
            "@tenure.idempotent",
            f"""
            CODE
            def charge(amount, idempotency_key):
                return {{"id": call("charge", amount, idempotency_key)}}
            {SERVE_FLASK}
            """,
        ),
    ),
    *examples(
        "middleware",
        "endpoint",
        PAYMENT + KEYED,
        python=(
            '"/payments"',
            f"""
            import flask, types
            app, current_user = flask.Flask("shop"), types.SimpleNamespace(id="ann")
            CODE
            {SERVE_FLASK}
            """,
        ),
        js=(
            '"/payments"',
            """
            import express from "express";
            const charge = pay;
            const app = express().use((request, _, next) => { request.user = { id: "ann" }; next(); });
            CODE
            app.listen(PORT);
            """,
        ),
        go=(
            "POST /payments",
            go("""
            mux, userOf := http.NewServeMux(), func(*http.Request) string { return "ann" }
            pay := func(w http.ResponseWriter, r *http.Request) {
                if _, err := pay(r.Context(), "", tenure.EffectKey(r.Context())); err != nil {
                    http.Error(w, err.Error(), http.StatusBadGateway)
                }
            }
            CODE
            server.Addr = "127.0.0.1:" + os.Getenv("PORT")
            return server.ListenAndServe()
            """),
        ),
    ),
]

PYTHON_CHARGE = 'charge = lambda attempt: pay("48", attempt.effect_key)\nCODE'
JS_CHARGE = 'const charge = (attempt) => pay("48", attempt.effectKey);\nCODE'
ONCE = [
    *examples(
        "once",
        "retry",
        KEYED,
        python=('pay("48"', "CODE"),
        js=('pay("48"', "CODE"),
        go=('pay(ctx, "48"', go("CODE\nreturn nil")),
    ),
    *examples(
        "once",
        "decline",
        DECLINING,
        python=("fails_with=CardError", PYTHON_CHARGE),
        js=("failsWith: CardError", JS_CHARGE),
        go=("FailsWith(ErrDeclined)", go('charge := effect("charge")\nCODE')),
    ),
    *examples(
        "once",
        "settle",
        LOOKUP,
        python=("def find_out", PYTHON_CHARGE),
        js=("function findOut", JS_CHARGE),
        go=(
            "findOut :=",
            go("""
            charge := effect("charge")
            findReceipt := func(_ context.Context, key string) (Receipt, bool, error) {
                receipt, err := world.FindCharge(key)
                return receipt, receipt != "", err
            }
            CODE
            """),
        ),
    ),
]

RESERVATIONS = [
    *examples(
        "reservations",
        "buy",
        f'setup = "tenure pool create concert 2"\n{STOCK}{DECLINING}',
        python=("def buy(", "CODE\nprint(buy(ID))"),
        js=('"concert-charge"', "async function buy(order) {\nCODE\n}\nconsole.log(await buy(ID));"),
        go=(
            '"concert-charge"',
            "func buy(ctx context.Context, client *tenure.Client, order string) (string, error) {\nCODE\n}\n"
            + go("result, err := buy(ctx, client, ID)\nfmt.Println(result)\nreturn err"),
        ),
    ),
    *examples(
        "reservations",
        "cart",
        f'setup = "python example/main.py fill"\n{STOCK}{DECLINING}',
        python=(
            "def check_out(",
            """
            import shop, sys
            pay = lambda cart, seats, key: shop.pay(cart, key)
            CODE
            print(fill_cart(ID, 2) if sys.argv[1:] else check_out(ID, 2))
            """,
        ),
    ),
    *examples(
        "reservations",
        "refund",
        f'setup = "tenure pool create concert 200 && tenure pool take concert 2 --key $ID"\n{STOCK}{KEYED}',
        python=(
            "def check_out(",
            "def refund(",
            """
            pay_back = lambda cart, seats, credit_note: pay(cart, credit_note)
            CODE
            CODE
            refund(ID, 1, "note-1")
            """,
        ),
    ),
]

STEPS = [
    *examples("deploy", "worker", job("charges") + KEYED, python=("def collect(", "CODE")),
    *examples(
        "steps",
        "decline",
        job("orders") + DECLINING + '"POST /restock" = { key = "key" }\n',
        python=(
            '"charge", charge,',
            """
            charge = lambda step: pay("", step.effect_key)
            restock = lambda step: call("restock", "", step.effect_key)
            def handle(job):
                CODE
            tenure.worker("orders", handle).run()
            """,
        ),
        js=(
            "failsWith: CardError }, charge",
            """
            const charge = (step) => pay("", step.effectKey);
            const restock = (step) => call("restock", "", step.effectKey);
            await client.worker("orders", async (job) => {
            CODE
            });
            """,
        ),
        go=(
            '"charge", charge,',
            go("""
            charge, restock := effect("charge"), effect("restock")
            return client.Worker("orders", tenure.Returning(func(ctx context.Context, job *tenure.Job) (string, error) {
            CODE
            })).Run(ctx)
            """),
        ),
    ),
    *examples(
        "steps",
        "payouts",
        job("orders") + KEYED,
        python=(
            "def pay_once(",
            """
            import asyncio
            sellers, client = ["ann", "bob"], tenure.AsyncClient()
            pay = lambda seller: lambda attempt: asyncio.to_thread(charge, seller, attempt.effect_key)
            CODE
            asyncio.run(client.worker("orders", handle).run())
            """,
        ),
        js=(
            "function payOnce(",
            """
            await client.worker("orders", async (job) => {
            const sellers = ["ann", "bob"];
            const pay = (seller) => (attempt) => call("charge", seller, attempt.effectKey);
            CODE
            });
            """,
        ),
        go=(
            "payAll :=",
            go("""
            sellers := []string{"ann", "bob"}
            pay := func(seller string) func(context.Context, tenure.Attempt) (string, error) {
                return func(ctx context.Context, it tenure.Attempt) (string, error) {
                    return pay(ctx, seller, it.EffectKey)
                }
            }
            return client.Worker("orders", func(ctx context.Context, job *tenure.Job) error {
            CODE
            return err
            }).Run(ctx)
            """),
        ),
    ),
]

BOOKING = f'{{"arrival": "{datetime.date.today() + datetime.timedelta(days=5)}T12:00:00+00:00"}}'
PYTHON_BOOKINGS = """
    take_deposit, send_text = lambda order, key: call("deposit", order, key), send_mail
    CODE
    tenure.worker("bookings", book).run()
    """
VERSIONS = [
    *examples(
        "versioning",
        "before",
        job("bookings", BOOKING) + KEYED + keyed("deposit") + MAIL,
        python=("send_text", PYTHON_BOOKINGS),
    ),
    *examples(
        "versioning",
        "after",
        KEYED + keyed("deposit"),
        script=f"tenure queue put bookings '{BOOKING}' --key $ID > /dev/null"
        # After the job has ended, a repeated signal is too late.
        " && { tenure job send --queue bookings --key $ID --name identity > /dev/null || true; }",
        python=('"rename-charge"', PYTHON_BOOKINGS),
        js=(
            '"rename-charge"',
            """
            const [charge, takeDeposit] = [pay, (order, key) => call("deposit", order, key)];
            CODE
            await client.worker("bookings", book);
            """,
        ),
    ),
]

WEBHOOKS = Program(
    "waits",
    "python",
    ["def on_webhook("],
    """
    import http.server, json
    CODE
    class Webhooks(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            on_webhook(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["item"], "paid")
            self.send_response(200)
            self.end_headers()
    http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Webhooks).serve_forever()
    """,
)
WAITS = examples(
    "waits",
    "webhook",
    f"""{job("orders")}[provider.PROVIDER]
"POST /charge" = {{ {HAS_KEYS}, webhook.request = "POST /" }}
"GET /find" = {{ finds = "POST /charge" }}
"POST /ship" = {{}}
""",
    beside=WEBHOOKS,
    python=(
        "def fulfil(",
        """
        import shop
        shop.start_payment = lambda order, key: charge(order, key) and key
        shop.send_survey, shop.ship = None, lambda order: call("ship", order)
        shop.cancel_or_confirm = lambda payment: "paid" if find_receipt(payment) else "cancelled"
        CODE
        tenure.worker("orders", fulfil).run()
        """,
    ),
    js=(
        "function fulfil(",
        """
        const startPayment = (order, key) => pay(order, key).then(() => key);
        const ship = (order) => call("ship", order);
        const cancelOrConfirm = async (payment) => ((await findReceipt(payment)) ? "paid" : "cancelled");
        CODE
        await client.worker("orders", fulfil);
        """,
    ),
    go=(
        "func fulfil(",
        """
        var order string
        var ship = effect("ship")
        func startPayment(ctx context.Context, it tenure.Attempt) (string, error) {
            _, err := pay(ctx, order, it.EffectKey)
            return it.EffectKey, err
        }
        func cancelOrConfirm(payment string) func(context.Context, tenure.Attempt) (string, error) {
            return func(context.Context, tenure.Attempt) (string, error) {
                if found, err := world.FindCharge(payment); found == "" { return "cancelled", err }
                return "paid", nil
            }
        }
        CODE
        func run(ctx context.Context, client *tenure.Client) error {
            return client.Worker("orders", tenure.Returning(func(ctx context.Context, job *tenure.Job) (string, error) {
                order = job.Key
                return fulfil(ctx, job)
            })).Run(ctx)
        }
        """,
    ),
)

# Each payout fails for good in its first attempt, so its cleanup runs after every fault.
PAYOUTS = Program(
    "cleanups",
    "python",
    [],
    """
    def pay_out(job):
        job.step("transfer", lambda step: pay(job.key, step.effect_key), fails_with=CardError)
        raise tenure.Reject("the seller cannot be notified")
    tenure.worker("payouts", pay_out).run()
    """,
)
CLEANUPS = examples(
    "cleanups",
    "refund",
    f"""[provider.PROVIDER]
"POST /charge" = {{ decline = 402 }}
"GET /find" = {{ finds = "POST /charge" }}
"POST /book" = {{ key = "key" }}
{keyed("refund")}""",
    script="tenure queue put payouts 30 --key $ID --max-attempts 1 > /dev/null",
    beside=PAYOUTS,
    python=(
        "def clean_up(",
        """
        import bank
        def find_transfer(attempt):
            if receipt := find_receipt(attempt.effect_key):
                return tenure.Done(receipt)
            return tenure.NotDone() if attempt.age > 120 else tenure.Undecided()
        bank.find_transfer = find_transfer
        bank.book = lambda payout, _: call("book", payout, payout)
        bank.refund = lambda payout, key: call("refund", payout, key)
        CODE
        """,
    ),
    js=(
        "function cleanUp(",
        """
        async function findTransfer({ effectKey, ageMs }) {
          const result = await findReceipt(effectKey);
          return result ? { outcome: "done", result } : { outcome: ageMs > 120_000 ? "not-done" : "undecided" };
        }
        const book = (payout) => call("book", payout, payout);
        const refund = (payout, key) => call("refund", payout, key);
        CODE
        """,
    ),
    go=(
        "cleanUp :=",
        go("""
        type Transfer = string
        findTransfer := func(_ context.Context, it tenure.UnknownAttempt) (tenure.Verdict, error) {
            receipt, err := world.FindCharge(it.EffectKey)
            if receipt != "" { return tenure.WasDone(receipt), nil }
            if err != nil || it.Age < 2*time.Minute { return tenure.Undecided(), err }
            return tenure.NotDone(), nil
        }
        refund := effect("refund")
        book := func(tenure.StepOutcome[Transfer]) func(context.Context, tenure.Attempt) (string, error) {
            return effect("book")
        }
        CODE
        """),
    ),
)

EXAMPLES = [*ENDPOINTS, *ONCE, *RESERVATIONS, *STEPS, *VERSIONS, *WAITS, *CLEANUPS]
# The page, a part of the code, and why it is not checked.
LEFT_OUT = {
    ("docs/guides/celery.md", "@app.task"): "needs a broker, and charges as the recipe charge_once does",
    ("docs/guides/kafka.md", "Consumer("): "needs a broker, and charges as the recipe charge_once does",
    ("docs/guides/middleware.md", "IdempotencyLayer"): "needs a Rust build",
    ("docs/guides/middleware.md", "keys.settle("): "needs a Rust build",
    ("docs/guides/steps.md", "def start_payouts("): "only adds jobs",
}
