"""Finds the replicas in Tenure, and calls them. A listed replica may be dead or frozen."""

import json
import logging
import time
from contextlib import closing
from http.client import HTTPConnection, HTTPException

import tenure

log = logging.getLogger(__name__)


class Replicas:
    """The timeouts are for one request. `retry_time` must outlast the handover between two leaders."""

    def __init__(self, read_timeout=1, edit_timeout=3, retry_time=2):
        self._follower = tenure.registry().follow("pricing")
        self._timeouts = {"GET": read_timeout, "PUT": edit_timeout}
        self._retry_time = retry_time

    @property
    def instances(self):
        return self._follower.value

    def call(self, method, path, body=None):
        """Returns a response's body and status. 503 means that nothing has changed, so another
        replica gets the request. 504 means that the outcome of an edit is unknown."""
        deadline = time.monotonic() + self._retry_time
        response = {"error": "no replica is running"}, 503

        while True:
            tried = set()
            while instance := tenure.pick(one for one in self.instances if one.instance not in tried):
                tried.add(instance.instance)
                response = _, status = self._request(instance, method, path, body)
                if status != 503:
                    return response

            if time.monotonic() >= deadline:
                return response
            time.sleep(0.1)

    def _request(self, instance, method, path, body):
        name = instance.instance
        content = None if method == "GET" else json.dumps(body)

        with closing(HTTPConnection(instance.authority, timeout=self._timeouts[method])) as connection:
            try:
                connection.connect()
            except OSError as error:
                log.warning("%s is unreachable: %s", name, error)
                return {"error": f"{name} is unreachable"}, 503

            try:
                connection.request(method, path, content, {"Content-Type": "application/json"})
                response = connection.getresponse()
                return json.load(response), response.status
            except (OSError, HTTPException, ValueError) as error:
                log.warning("%s did not respond to %s %s: %s", name, method, path, error)

        if method == "GET":
            return {"error": f"{name} did not respond"}, 503
        # The version would keep a second try from being applied too. But that try could get 409
        # because of the first one, and the user would believe that the edit was refused.
        return {"error": f"{name} did not respond, so the change may or may not have been saved"}, 504
