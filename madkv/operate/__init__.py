"""The operator commands: `status`, `backup`, `restore`, `check`, `remove`, and the smaller ones in `admin`.

Start with `groups`, which the commands use to reach a cluster's leaders. Their options are declared in
`madkv.cli.operator_commands`.
"""
