"""A class decorator for immutable values on hot paths.

Immutability is enforced by the type checker only. A frozen attrs class initialises each field through
`object.__setattr__`, which is three times slower than plain assignment, and thousands of operations, entries and
messages are created per second.
"""

from typing import TYPE_CHECKING

import attrs

__all__ = ["value_class"]

if TYPE_CHECKING:
    from attrs import frozen as value_class
else:

    def value_class(*arguments, **options):
        """Define a class like `attrs.frozen`, but without rejecting assignments at run time."""
        return attrs.define(*arguments, unsafe_hash=True, **options)
