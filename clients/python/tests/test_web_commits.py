"""A stored response means that the work was committed, wherever the application commits.

An order refers to a customer, and the database checks that only at the commit. So the commit fails
if the customer does not exist, long after the handler has returned 201.
"""

import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import django_site
import fastapi
import flask
import pytest
import sqlalchemy
import tenure
from asgiref.sync import sync_to_async
from django.core.signals import request_finished
from django.db import connection, transaction
from django.http import JsonResponse
from django_site import Post, asgi, wsgi
from patience import SOON
from sqlalchemy.orm import Session
from tenure._web.responses import Response

SCHEMA = (
    "drop table if exists orders",
    "create table if not exists customers (id integer primary key)",
    "insert or ignore into customers values (1)",
    "create table orders (customer references customers (id) deferrable initially deferred)",
)
KNOWN, UNKNOWN = 1, 7


@pytest.fixture
def idempotent(client: tenure.Client, name: str) -> Any:
    return client.idempotent(service="shop", caller=lambda request: name, wait=0)


def order(post: Post, customer: int) -> Response:
    try:
        return post(f"/orders/{customer}", b"{}", {"Idempotency-Key": "1"})
    except Exception:
        return Response(500, [])  # The status that a server would send.


def check(post: Post, count_orders: Callable[[], object]) -> None:
    first, again = order(post, KNOWN), order(post, KNOWN)
    assert (first.status, again.status, again.header("idempotent-replayed")) == (201, 201, "true")
    order(post, UNKNOWN)
    retry = order(post, UNKNOWN)
    assert (retry.status, b"needs-reconcile" in retry.body, count_orders()) == (409, True, 1)


# Django.


def sql(statement: str) -> Any:
    with connection.cursor() as cursor:
        return cursor.execute(statement).fetchall()


def in_transaction(get_response: Any) -> Any:
    return transaction.atomic()(lambda request: get_response(request))


def rolling_back(get_response: Any) -> Any:
    def serve(request: Any) -> Any:
        with transaction.atomic():
            response = get_response(request)
            transaction.set_rollback(request.path.endswith(str(UNKNOWN)))
            return response

    return serve


@pytest.mark.parametrize("entry", ["test", "wsgi", "asgi"])
@pytest.mark.parametrize(
    "way",
    ["ATOMIC_REQUESTS", "set_rollback", "on_commit", "decorator", "in_transaction", "rolling_back"],
)
def test_django(idempotent: Any, monkeypatch: pytest.MonkeyPatch, way: str, entry: str) -> None:
    def view(request: Any, customer: int) -> Any:
        if way == "on_commit":
            transaction.on_commit(lambda: sql(f"insert into orders values ({customer})"))
        else:
            sql(f"insert into orders values ({customer})")
        if way == "set_rollback":
            transaction.set_rollback(customer == UNKNOWN)
        return JsonResponse({}, status=201)

    for statement in SCHEMA:
        sql(statement)
    middleware = [f"{__name__}.{way}"] if way in globals() else []
    is_atomic = not middleware and way != "decorator"
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", is_atomic)
    routed = transaction.atomic(idempotent(view)) if way == "decorator" else idempotent(view)
    post = django_site.serve("orders/<int:customer>", routed, middleware, entry)
    check(post, lambda: sql("select count(*) from orders")[0][0])


@pytest.mark.parametrize("entry", ["wsgi", "asgi"])
def test_django_with_an_async_view_in_a_transaction(idempotent: Any, entry: str) -> None:
    async def view(request: Any, customer: int) -> Any:
        await sync_to_async(sql)(f"insert into orders values ({customer})")
        return JsonResponse({}, status=201)

    for statement in SCHEMA:
        sql(statement)
    middleware = [f"{__name__}.rolling_back"]
    post = django_site.serve("orders/<int:customer>", idempotent(view), middleware, entry)
    check(post, lambda: sql("select count(*) from orders")[0][0])


def test_the_transaction_of_a_test_case_is_not_a_failed_commit(idempotent: Any) -> None:
    from django.test import TestCase

    view = idempotent(lambda request, customer: JsonResponse({}, status=201))
    post = django_site.serve("orders/<int:customer>", view, [], "test")
    TestCase.setUpClass()
    try:
        assert [order(post, KNOWN).status for _ in range(2)] == [201, 201]
    finally:
        TestCase.tearDownClass()
        TestCase.doClassCleanups()


# SQLAlchemy.


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[sqlalchemy.Engine]:
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop")
    pragmas = "pragma foreign_keys = on; pragma synchronous = off"
    sqlalchemy.event.listen(engine, "connect", lambda new, _: new.executescript(pragmas))
    with engine.begin() as setup:
        for statement in SCHEMA:
            setup.exec_driver_sql(statement)
    yield engine
    engine.dispose()


def insert(session: Session, customer: int) -> None:
    session.execute(sqlalchemy.text(f"insert into orders values ({customer})"))


def commit(session: Session) -> None:
    try:
        session.commit()
    finally:
        session.invalidate()  # SQLite keeps a transaction open if its commit has failed.


def count(engine: sqlalchemy.Engine) -> object:
    with engine.connect() as reader:
        return reader.exec_driver_sql("select count(*) from orders").scalar()


@pytest.mark.parametrize("entry", ["test", "wsgi", "asgi"])
def test_django_with_a_commit_in_request_finished(
    idempotent: Any, engine: sqlalchemy.Engine, entry: str
) -> None:
    session = Session(engine)

    def view(request: Any, customer: int) -> Any:
        insert(session, customer)
        return JsonResponse({}, status=201)

    def finished(**signal: Any) -> None:
        commit(session)

    request_finished.connect(finished)
    try:
        post = django_site.serve("orders/<int:customer>", idempotent(view), [], entry)
        check(post, lambda: count(engine))
    finally:
        request_finished.disconnect(finished)


@pytest.mark.parametrize(
    "way",
    ["after_request", "teardown_request", "teardown_appcontext", "on_close", "wsgi_app", "outside"],
)
def test_flask(idempotent: Any, engine: sqlalchemy.Engine, way: str) -> None:
    app, session = flask.Flask("shop"), Session(engine)

    def view(customer: int) -> Any:
        insert(session, customer)
        response = flask.make_response({}, 201)
        if way == "on_close":
            response.call_on_close(lambda: commit(session))
        return response

    def hook(response: Any) -> Any:
        commit(session)
        return response

    def committing(inner: Any) -> Any:
        return lambda environ, start_response: hook(inner(environ, start_response))

    app.post("/orders/<int:customer>")(idempotent(view))
    if way == "wsgi_app":
        vars(app)["wsgi_app"] = committing(app.wsgi_app)
    elif hasattr(app, way):
        getattr(app, way)(hook)
    outermost = tenure.WsgiMiddleware(committing(app)) if way == "outside" else app
    check(wsgi(outermost), lambda: count(engine))


@pytest.mark.parametrize(
    "way",
    ["dependency", "dependency, error hidden", "http middleware", "asgi middleware", "mounted"],
)
def test_fastapi(idempotent: Any, engine: sqlalchemy.Engine, way: str) -> None:
    session = Session(engine)

    def database() -> Iterator[None]:
        yield
        commit(session)

    def committing(app: Any) -> Any:
        async def serve(*call: Any) -> None:
            await app(*call)
            commit(session)

        return serve

    def hiding(app: Any) -> Any:
        async def serve(*call: Any) -> None:
            with contextlib.suppress(Exception):
                await app(*call)

        return serve

    def view(customer: int) -> None:
        insert(session, customer)

    app = fastapi.FastAPI(dependencies=[fastapi.Depends(database)] if "dependency" in way else [])
    app.post("/orders/{customer}", status_code=201)(idempotent(view))
    if way == "http middleware":

        @app.middleware("http")
        async def middleware(request: Any, call_next: Any) -> Any:
            response = await call_next(request)
            commit(session)
            return response

    elif way == "mounted":
        inner, app = app, fastapi.FastAPI()
        app.mount("/", committing(inner))
    elif way != "dependency":
        app.add_middleware(hiding if "hidden" in way else committing)
    check(asgi(app), lambda: count(engine))


@pytest.mark.parametrize("has_middleware", [False, True])
def test_a_background_task_neither_delays_a_retry_nor_changes_the_outcome(
    idempotent: Any, has_middleware: bool
) -> None:
    app = fastapi.FastAPI()
    retries: list[Response] = []
    has_response = threading.Event()

    async def observed(scope: Any, receive: Any, send: Any) -> None:
        async def forward(message: Any) -> None:
            await send(message)
            if message["type"] == "http.response.body" and not message.get("more_body"):
                has_response.set()

        await app(scope, receive, forward)

    def send_mail() -> None:
        # Behind a middleware, this task can begin before the response has been stored and sent.
        assert has_response.wait(SOON)
        retry = threading.Thread(target=lambda: retries.append(order(asgi(app), KNOWN)))
        retry.start()
        retry.join(SOON)
        raise ConnectionError("the mail server is down")

    def view(tasks: fastapi.BackgroundTasks) -> None:
        tasks.add_task(send_mail)

    app.post("/orders/1", status_code=201)(idempotent(view))
    if has_middleware:
        app.middleware("http")(lambda request, call_next: call_next(request))
    responses = [order(asgi(observed), KNOWN), *retries, order(asgi(app), KNOWN)]
    assert [one.status for one in responses] == [201, 201, 201]


def test_a_background_task_that_prevents_the_commit_is_not_a_success(
    idempotent: Any, engine: sqlalchemy.Engine
) -> None:
    """Newer versions of FastAPI end a dependency only after the background tasks."""

    async def database() -> AsyncIterator[Session]:
        with Session(engine) as session:
            yield session
            session.commit()

    dependency = fastapi.Depends(database)

    def view(tasks: fastapi.BackgroundTasks, session: Session = dependency) -> None:
        insert(session, KNOWN)
        tasks.add_task(lambda: 1 / 0)

    app = fastapi.FastAPI()
    app.post("/orders/1", status_code=201)(idempotent(view))
    order(asgi(app), KNOWN)
    assert (order(asgi(app), KNOWN).status, count(engine)) in [(409, 0), (201, 1)]
