"""Registers `madkv://` in an application that does not import MadKV. kombu has no entry points for brokers."""

from typing import Any

from celery.loaders import default
from celery.loaders.app import AppLoader


class Loader(AppLoader):
    """For `CELERY_LOADER=madkv.contrib.celery:Loader`, which makes Celery import this package.

    It loads the same settings as Celery would without the variable.
    """

    def read_configuration(self, *args: Any, **options: Any) -> Any:
        if self.app.main == "default":  # Only Celery's fallback application reads celeryconfig.py unasked.
            return default.Loader(self.app).read_configuration()
        return super().read_configuration(*args, **options)
