"""Makes mypy reject `status.get("typo")` and `"typo" in status` for a TypedDict, as it rejects `status["typo"]`."""

from collections.abc import Callable

from mypy.nodes import StrExpr
from mypy.plugin import MethodContext, MethodSigContext, Plugin
from mypy.types import CallableType, LiteralType, Type, TypedDictType, UnionType


def check_key(context: MethodSigContext) -> CallableType:
    if isinstance(context.type, TypedDictType):
        for key in context.args[0]:
            if isinstance(key, StrExpr) and key.value not in context.type.items:
                context.api.fail(f'The TypedDict has no key "{key.value}"', key)
    return context.default_signature


def iterate_keys(context: MethodContext) -> Type:
    """If `__contains__` rejects a key, mypy still accepts `in` for any value that iteration could yield."""
    if not isinstance(context.type, TypedDictType):
        return context.default_return_type
    text = context.api.named_generic_type("builtins.str", [])
    keys = UnionType([LiteralType(key, text) for key in context.type.items])
    return context.api.named_generic_type("typing.Iterator", [keys])


class DeclaredKeys(Plugin):
    def get_method_signature_hook(self, fullname: str) -> Callable[[MethodSigContext], CallableType] | None:
        return check_key if fullname in ("typing.Mapping.get", "typing.Mapping.__contains__") else None

    def get_method_hook(self, fullname: str) -> Callable[[MethodContext], Type] | None:
        return iterate_keys if fullname == "typing.Iterable.__iter__" else None


def plugin(version: str) -> type[Plugin]:
    return DeclaredKeys
