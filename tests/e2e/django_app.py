"""A Django project that counts each user's visits in a session of 90 days."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse
from django.urls import path

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    CACHES={"default": {"BACKEND": "madkv.contrib.django.MadKVCache", "LOCATION": os.environ["STORE"]}},
    SESSION_ENGINE="madkv.contrib.django",
    SESSION_COOKIE_AGE=90 * 86_400,
    DEBUG_PROPAGATE_EXCEPTIONS=True,  # gunicorn logs them
)


def visit(request: HttpRequest) -> HttpResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(request.session["visits"])


urlpatterns = [path("", visit)]
application = get_wsgi_application()
