"""The endpoint in front of the Python checkout recipe. POST places an order, and GET reads its result."""

import flask
import tenure

app = flask.Flask(__name__)


@app.route("/pay/<route>", methods=["GET", "POST"])
def pay(route):
    order, headers = flask.request.args["payment"], {}
    try:
        if flask.request.method == "GET":
            return tenure.job(queue="checkouts", key=order).result()
        job = tenure.enqueue("checkouts", {"order": order}, key=order)
        headers["Job"] = job.id
        return job.result(wait=1), headers
    except tenure.InFlightError:
        return "pending", 202, {**headers, "Retry-After": "1"}
    except tenure.NotFoundError as error:
        return str(error), 404, headers
    except tenure.NotRetainedError:
        return "finished", headers
    except tenure.JobFailedError as error:
        return str(error), 500, {**headers, "Idempotency-Retry": "ask"}
    except (tenure.UnavailableError, tenure.UnknownError, tenure.StoreUnavailableError) as error:
        return str(error), 503, {**headers, "Retry-After": "1"}
