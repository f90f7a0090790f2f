"""The operator commands: `status`, `backup`, `restore`, `check`, `remove`, and the smaller ones in `admin`.

Start with `groups`, through which they all reach a cluster's leaders. `madkv.cli.operator_commands` declares their
options.
"""
