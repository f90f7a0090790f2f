python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())
bind := "module=cluster:: just=" + just + " root=" + quote(justfile_directory()) + '; . "$root/justmod/arguments.sh"'

# The option root= (default ./backer.cluster) selects the cluster.

# list this module's recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list cluster

# start a cluster in the background, on free ports; options: partitions=2 rf=3 managers=3 http=no (rf=0: as in project 2)
[no-exit-message]
[positional-arguments]
up *options:
    @exec {{ python }} -m tools.recipes.operate up "$@"

# show the status of every node, and exit with 1 if one is unhealthy; managers=HOST:PORT,... (all of them) for a cluster that was started by hand
[no-exit-message]
[positional-arguments]
status *options:
    @exec {{ python }} -m tools.recipes.operate status "$@"

# kill a node, by its id
[no-exit-message]
[positional-arguments]
kill-node node *options:
    @fixed=1; {{ bind }}; exec {{ python }} -m tools.recipes.operate kill-node {{ quote(node) }} "$@"

# restart a node on its existing directory, and wait until it has caught up
[no-exit-message]
[positional-arguments]
start-node node *options:
    @fixed=1; {{ bind }}; exec {{ python }} -m tools.recipes.operate start-node {{ quote(node) }} "$@"

# replace a node's disk with an empty one, if its group keeps a quorum, and wait until it has caught up
[no-exit-message]
[positional-arguments]
replace-disk node *options:
    @fixed=1; {{ bind }}; exec {{ python }} -m tools.recipes.operate replace-disk {{ quote(node) }} "$@"

# restart the nodes one at a time without disrupting clients: leaders transfer leadership first
[no-exit-message]
[positional-arguments]
rolling-restart *options:
    @exec {{ python }} -m tools.recipes.operate rolling-restart "$@"

# stop the cluster and remove its files; keep=yes keeps them
[no-exit-message]
[positional-arguments]
down *options:
    @exec {{ python }} -m tools.recipes.operate down "$@"

# kill a partition's leader repeatedly, and measure how long writes are unavailable; count=100
[no-exit-message]
[positional-arguments]
leaderkills *options:
    @exec {{ python }} -m tools.faults.leaderkills --just {{ just }} "$@"
