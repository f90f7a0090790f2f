"""A Django project that counts each user's visits in a session of 90 days, and has a view with an optional cache."""

import os

from django.conf import settings
from django.core.cache import caches
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

CACHE = {"BACKEND": "madkv.contrib.django.MadKVCache", "LOCATION": os.environ["STORE"]}
OPTIONAL = {"ignore_outages": True, "timeout": float(os.environ.get("TIMEOUT", 10))}

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    CACHES={"default": CACHE, "optional": {**CACHE, "OPTIONS": OPTIONAL}},
    SESSION_ENGINE="madkv.contrib.django",
    SESSION_COOKIE_AGE=90 * 86_400,
    DEBUG_PROPAGATE_EXCEPTIONS=True,  # gunicorn logs them
)


def visit(request: HttpRequest) -> HttpResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(request.session["visits"])


def optional(request: HttpRequest) -> HttpResponse:
    is_hit = caches["optional"].get("page") is not None
    caches["optional"].set("page", "text", None)
    return HttpResponse(headers={"X-Cache-Hit": "yes"} if is_hit else {})


urlpatterns = [path("", visit), path("optional", optional)]
application = get_wsgi_application()
