import flask
import tenure
from shop import charge

app = flask.Flask(__name__)


@app.post("/orders/<order>/charge")
@tenure.idempotent(
    caller=lambda request: request.headers["X-User"],  # use your authenticated user here
    service="shop",
)
def charge_order(order: str) -> flask.Response:
    return flask.Response(charge(order, tenure.effect_key()), 201)
