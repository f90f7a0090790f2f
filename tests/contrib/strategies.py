"""The strategies of the installed `limits` package that the storages support."""

from limits import strategies

STRATEGIES = {name: each for name, each in strategies.STRATEGIES.items() if name != "fixed-window-elastic-expiry"}
