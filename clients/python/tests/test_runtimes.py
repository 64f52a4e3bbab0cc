"""The client under the interpreter's options: threads that inherit a context, and lazy imports."""

from pathlib import Path

import pytest
import tenure
from conftest import Programs
from patience import SOON

POOL = """
import asyncio, contextvars, threading, uuid, flask, tenure
from concurrent.futures import ThreadPoolExecutor

pool = ThreadPoolExecutor(1)
language = contextvars.ContextVar("language")
language.set("en")

def read_key():
    try:
        return tenure.effect_key()
    except tenure.InvalidError:
        return None

async def read_in_task():
    return read_key()

def read_in_thread(**options):
    keys = []
    thread = threading.Thread(target=lambda: keys.append(read_key()), **options)
    thread.start()
    thread.join()
    return keys[0]

app = flask.Flask("shop")

@app.post("/pay")
@tenure.idempotent(service="shop", caller=lambda request: "ada")
def pay():
    return {{tenure.effect_key(): "own", None: "none"}}.get({read}, "foreign")

for _ in range(2):
    with app.test_client().post("/pay", headers={{"Idempotency-Key": uuid.uuid4()}}) as response:
        print(response.text)
print(pool.submit(language.get).result())
"""


@pytest.mark.parametrize(
    ("read", "key"),
    [
        ("pool.submit(read_key).result()", "none"),
        ("pool.submit(asyncio.run, read_in_task()).result()", "none"),
        ("read_in_thread()", "none"),
        ("pool.submit(contextvars.copy_context().run, read_key).result()", "own"),
        ("read_in_thread(context=contextvars.copy_context())", "own"),
        ("asyncio.run(asyncio.to_thread(read_key))", "own"),
    ],
)
def test_a_thread_has_only_the_work_that_is_passed_to_it(
    programs: Programs, read: str, key: str
) -> None:
    program = POOL.format(read=read)

    printed = programs.run("-X", "thread_inherit_context=1", "-c", program)

    assert printed.split() == [key, key, "en"], printed


DJANGO_VIEW = """
import uuid, django, tenure
from django.conf import settings
from django.http import HttpResponse
from django.test import Client
from django.urls import path

@tenure.idempotent(service="shop", caller=lambda request: "ada")
def pay(request):
    print("charged")
    return HttpResponse("receipt")

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
django.setup()
urlpatterns = [path("pay", pay)]

headers = {"Idempotency-Key": str(uuid.uuid4())}
for _ in range(2):
    print(Client().post("/pay", "{}", "application/json", headers=headers).status_code)
"""


def run_lazily(programs: Programs, code: str) -> str:
    """Leaves out `sitecustomize.py`, which would load the whole client."""
    programs.environment["PYTHONPATH"] = str(Path(tenure.__file__).parents[1])
    programs.environment["PYTHON_LAZY_IMPORTS"] = "all"
    return programs.run(
        "-c", f"import tenure._transport.core as core; core.TIMEOUT = {SOON}\n{code}"
    )


def test_a_view_that_is_decorated_before_django_has_loaded_is_replayed(programs: Programs) -> None:
    printed = run_lazily(programs, DJANGO_VIEW)

    assert printed.split() == ["charged", "200", "200"], printed
