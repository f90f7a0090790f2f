"""All clients have the same methods, as plain functions that editors, `help` and `mock.create_autospec` understand."""

import inspect
from typing import Any
from unittest import mock

import pytest

from madkv import AsyncClient, BlockingClient, TwistedClient

all_clients = pytest.mark.parametrize("client", [BlockingClient, AsyncClient, TwistedClient])


def public_names(client: type) -> list[str]:
    return [name for name in dir(client) if not name.startswith("_")]


def parameters(method: Any) -> list[tuple[str, object, object]]:
    return [(each.name, each.kind, each.default) for each in inspect.signature(method).parameters.values()]


@all_clients
def test_all_clients_have_the_same_methods_and_parameters(client: type) -> None:
    assert public_names(client) == public_names(BlockingClient)
    for name in public_names(client):
        assert parameters(getattr(client, name)) == parameters(getattr(BlockingClient, name)), name


@all_clients
def test_each_method_is_a_plain_function_with_its_own_docstring(client: type) -> None:
    """Editors read the source, so they see neither inherited docstrings nor the results of descriptors."""
    methods = {name: inspect.getattr_static(client, name) for name in public_names(client)}
    assert [name for name, method in methods.items() if not (inspect.isfunction(method) and method.__doc__)] == []


@all_clients
def test_autospec_accepts_correct_calls_and_rejects_others(client: type) -> None:
    store = mock.create_autospec(client, instance=True)
    for name in public_names(client):
        _, *given = parameters(getattr(client, name))
        required = {each: kind for each, kind, default in given if default is inspect.Parameter.empty}
        named = {each: b"x" for each, kind in required.items() if kind is inspect.Parameter.KEYWORD_ONLY}
        positional = [b"x"] * (len(required) - len(named))
        result = getattr(store, name)(*positional, **named)
        assert inspect.iscoroutine(result) == inspect.iscoroutinefunction(getattr(client, name)), name
        if inspect.iscoroutine(result):
            result.close()
        if name != "transact":  # It passes all further arguments on.
            with pytest.raises(TypeError):
                getattr(store, name)(*positional, **named, misspelt=1)
