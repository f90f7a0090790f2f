"""Serves the web applications of this directory."""

import os
import sys
from contextlib import closing
from functools import cached_property
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

from tests.processes import Process


class Gunicorn(Process):
    """gunicorn with a preloaded application from this directory. `variables` are added to its environment."""

    def __init__(self, module: str, home: Path, *options: str, **variables: str) -> None:
        options = "--preload", "--bind", "127.0.0.1:0", "--timeout", "120", *options
        # Some versions of gunicorn create a control socket in the home or runtime directory.
        (home := home / module).mkdir()
        env = {**os.environ, **variables, "HOME": str(home), "XDG_RUNTIME_DIR": str(home)}
        super().__init__([sys.executable, "-m", "gunicorn", *options, f"tests.e2e.{module}:application"], env)

    @cached_property
    def address(self) -> str:
        return self.wait_for(r"Listening at: http://(\S+)")[1]

    def get(self, path: str, cookie: str = "") -> tuple[HTTPResponse, bytes]:
        with closing(HTTPConnection(self.address, timeout=120)) as connection:
            connection.request("GET", path, headers={"Cookie": cookie})
            response = connection.getresponse()
            return response, response.read()
