"""A small, ordinary Django shop, which does not know about the gate.

Run it in this directory with `gunicorn --bind 127.0.0.1:PORT shop:application`. A proxy
terminates TLS for it, so it trusts `X-Forwarded-Proto`. Its forms have Django's CSRF tokens.
"""

import itertools

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, JsonResponse
from django.middleware.csrf import get_token
from django.urls import path
from django.views.decorators.csrf import csrf_exempt

settings.configure(
    SECRET_KEY="for tests on loopback only",
    ALLOWED_HOSTS=["shop.test"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=[
        "django.middleware.security.SecurityMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
    ],
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    SECURE_SSL_REDIRECT=True,
    CSRF_COOKIE_SECURE=True,
)

orders = itertools.count(1)


def order(request):
    """Serves the form, and accepts it."""
    if request.method == "GET":
        return HttpResponse(get_token(request))
    return HttpResponse(f"order {next(orders)} of {request.POST['what']}", status=201)


@csrf_exempt
def upload(request):
    """Returns what Django has received."""
    files = {name: file.size for name, file in request.FILES.items()}
    length = request.META.get("CONTENT_LENGTH")
    number = next(orders)
    return JsonResponse(
        {"number": number, "length": length, "read": len(request.body) if not files else 0, "files": files}
    )


urlpatterns = [path("order", order), path("upload", upload)]
application = get_wsgi_application()
