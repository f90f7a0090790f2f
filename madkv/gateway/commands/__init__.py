"""The Redis commands, as functions on a view of the pairs. They know nothing of connections or transactions.

Start with `table`, in which they are registered, and `strings` for typical ones. `hashes`, `lists`, `sets`,
`sorted_sets` and `sorted_set_operations` build on `containers`, and `keys` has the commands for any type. `session` and
`info` answer without the pairs. `scripts` runs Lua in the sandbox of `lua`.
"""

from madkv.gateway.commands.table import COMMANDS

__all__ = ["COMMANDS"]
