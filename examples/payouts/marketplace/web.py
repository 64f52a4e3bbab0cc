"""The endpoints, and their URLs."""

import tenure
from django import forms
from django.http import JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path, re_path
from django.views.decorators.http import require_POST

from . import ledger
from .models import Payout, Run, Seller


class OrderForm(forms.Form):
    id = forms.SlugField(max_length=64)
    seller = forms.ModelChoiceField(Seller.objects.all())
    cents = forms.IntegerField(min_value=1)


@require_POST
def place_order(request):
    """This does not call Tenure, so it also works while Tenure is down."""
    form = OrderForm(request.POST)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)

    order = form.cleaned_data
    ledger.place_order(order["id"], order["seller"], order["cents"])
    return JsonResponse({"order": order["id"]}, status=201)


@require_POST
def decide(request, key, decision):
    payout = get_object_or_404(Payout, key=key)

    outcome = tenure.job(queue="payouts", key=payout.key).send("approval", decision)
    return JsonResponse({"outcome": outcome}, status=200 if outcome in ("stored", "repeat") else 409)


def show_run(request, day):
    run = get_object_or_404(Run, day=day)
    return JsonResponse(ledger.totals(run.day))


def show_seller(request, seller_id):
    seller = get_object_or_404(Seller, id=seller_id)
    entries = seller.entry_set.order_by("id").values_list("reference", "cents")
    return JsonResponse({"balance": seller.balance, "entries": dict(entries)})


urlpatterns = [
    path("orders", place_order),
    path("payouts/<key>/approve", decide, {"decision": "approved"}),
    path("payouts/<key>/refuse", decide, {"decision": "refused"}),
    re_path(r"^runs/(?P<day>\d{4}-\d\d-\d\d)$", show_run),
    path("sellers/<int:seller_id>", show_seller),
]
