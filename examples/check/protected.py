"""The same shop, which charges once."""

import flask
import provider
import tenure

app = flask.Flask(__name__)


@app.post("/payments")
@tenure.idempotent(service="shop", caller=lambda request: request.headers["X-User"], on_unknown="retry")
def pay() -> tuple[dict[str, str], int]:
    try:
        provider.charge(flask.request.get_json(), key=tenure.effect_key())
    except provider.Declined:
        return {"state": "declined"}, 402

    return {"state": "paid"}, 200
