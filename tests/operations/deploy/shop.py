"""The application that the guide deploys. `/pay` has the middleware, and `/plain` needs a gate."""

import os
import urllib.request

import flask
import tenure

app = flask.Flask(__name__)
app.get("/")(lambda: "ready")


def charge(order, key):
    request = urllib.request.Request(os.environ["PROVIDER"], order, {"Idempotency-Key": key})
    with urllib.request.urlopen(request) as response:
        return response.read().decode()


@app.post("/pay")
@tenure.idempotent(caller=lambda request: "ann", service="shop")
def pay():
    return charge(flask.request.get_data(), tenure.effect_key())


@app.post("/plain")
def plain():
    return charge(flask.request.get_data(), flask.request.headers["Tenure-Key"])
