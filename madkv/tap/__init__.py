"""The options and entry points of the twistd plugins.

`machine` is `twistd madkv-start`, which runs the same machine as `madkv start`. `server` and `manager` run separate
nodes. A server without managers is such a machine too, unless it is in memory. `options` and `daemon` are shared.
"""
