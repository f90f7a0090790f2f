"""A Flask application that can do without its rate limiter. A response has the limiter's headers if it was counted."""

import logging
import os

from flask import Flask
from flask_limiter import Limiter

import madkv.contrib.limits  # noqa: F401

logging.basicConfig()  # Flask-Limiter logs each error that it swallows.
application = Flask(__name__)
application.add_url_rule("/optional", "optional", lambda: "")
limiter = Limiter(
    lambda: "ada",
    app=application,
    default_limits=["1000000/day"],
    storage_uri=f"madkv://{os.environ['STORE']}",
    storage_options={"timeout": float(os.environ["TIMEOUT"])},
    swallow_errors=True,
    headers_enabled=True,
)
