"""A Flask application in which `/STRATEGY/USER` is limited by that strategy, for each user."""

import os

from flask import Flask, request
from flask_limiter import Limiter
from limits.strategies import STRATEGIES

import madkv.contrib.limits  # noqa: F401

application = Flask(__name__)
for strategy in STRATEGIES:
    limiter = Limiter(
        lambda: request.path, app=application, storage_uri=f"madkv://{os.environ['STORE']}", strategy=strategy
    )

    def view(user: str) -> str:
        return user

    view.__name__ = view.__qualname__ = strategy  # Flask-Limiter tells views apart by their names
    application.get(f"/{strategy}/<user>")(limiter.limit(os.environ["LIMIT"])(view))
