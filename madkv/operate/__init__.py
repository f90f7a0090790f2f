"""The operator commands. Their options are declared in `madkv.cli`.

Start with `admin_client`, which the commands use to reach a cluster's leaders. The other modules, by subject:

    examining a store     status, probe, top, usage, holder, compare; queries is their way to ask
    its members           admin, remove
    its partitions        spread; halving and load_halving find the key for a split
    copying its pairs     backups/, export_import
    who may use it        security/
    a stopped directory   check, rows, compact, salvage
"""
