"""Points Django's cache at a store."""

from typing import Any

from django import conf
from django.test import override_settings

DAY = 86_400


def configured(address: str, **options: Any) -> override_settings:
    if not conf.settings.configured:
        conf.settings.configure(SECRET_KEY="test", SESSION_ENGINE="madkv.contrib.django", SESSION_COOKIE_AGE=90 * DAY)
    default = {"BACKEND": "madkv.contrib.django.MadKVCache", "LOCATION": address, "OPTIONS": options}
    return override_settings(CACHES={"default": default})
