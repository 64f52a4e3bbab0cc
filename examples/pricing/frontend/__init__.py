"""The front end: a page of prices for people, and the same data as JSON."""

from urllib.parse import quote

from flask import Flask, redirect, render_template, request

from .replicas import Replicas


def create_app(replicas=None):
    replicas = replicas or Replicas()
    app = Flask(__name__)
    app.json.sort_keys = False

    def edit(name, change):
        return replicas.call("PUT", f"/products/{quote(name, safe='')}", change)

    def render_page(problem=None):
        prices, status = replicas.call("GET", "/products")
        if status != 200:
            problem, prices = problem or prices["error"], None
        return render_template("prices.html", prices=prices, instances=replicas.instances, problem=problem), status

    @app.get("/products")
    def get_products():
        return replicas.call("GET", "/products")

    @app.put("/products/<name>")
    def put_product(name):
        return edit(name, request.get_json(force=True, silent=True))

    @app.get("/")
    def get_page():
        return render_page()

    @app.post("/")
    def submit_form():
        name = request.form["name"]
        change = {field: request.form.get(field, type=int) for field in ("cost", "version")}
        result, status = edit(name, change)
        if status == 200:
            return redirect("/", 303)

        page, _ = render_page(f"You set the cost of the {name} to {change['cost']}, but {result['error']}.")
        return page, status

    return app
