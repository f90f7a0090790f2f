"""All clients have the same methods, and `help` describes each of them."""

import inspect
from typing import Any

import pytest

from madkv.client.aio import AsyncClient
from madkv.client.api import TwistedClient
from madkv.client.base import BaseClient, for_all_clients
from madkv.client.blocking import BlockingClient

METHODS = [name for name, _ in inspect.getmembers(BaseClient, inspect.isfunction) if not name.startswith("_")]
IN_EACH_CLIENT = [name for name in METHODS if not isinstance(vars(BaseClient)[name], for_all_clients)]


@pytest.mark.parametrize("client", [BlockingClient, AsyncClient, TwistedClient])
def test_each_method_is_defined_and_documented(client: Any) -> None:
    assert len(METHODS) > len(IN_EACH_CLIENT) > 10
    assert [name for name in IN_EACH_CLIENT if getattr(client, name) is getattr(BaseClient, name)] == []
    public = [member for name, member in inspect.getmembers(client, inspect.isfunction) if not name.startswith("_")]
    assert [member for member in public if not inspect.getdoc(member)] == []
    assert len(public) == len(METHODS)
