"""The operator commands: `status`, `backup`, `restore`, `check`, `remove`, `access`, `invite`, and those in `admin`.

Start with `admin_client`, which the commands use to reach a cluster's leaders. Their options are declared in
`madkv.cli`.
"""
