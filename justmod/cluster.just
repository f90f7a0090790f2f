python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())

# The option root= (default ./backer.cluster) says which cluster is meant.

# list this module
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list cluster

# start a cluster in the background, on free ports; options: partitions=2 rf=3 managers=3 http=no (rf=0: as in project 2)
[no-exit-message]
[positional-arguments]
up *options:
    @exec {{ python }} -m tools.recipes.operate up "$@"

# how every node is; 1 when something is wrong; managers=HOST:PORT,... (all of them) for a cluster that was started by hand
[no-exit-message]
[positional-arguments]
status *options:
    @exec {{ python }} -m tools.recipes.operate status "$@"

# kill a node, by its id
[no-exit-message]
[positional-arguments]
kill-node node *options:
    @exec {{ python }} -m tools.recipes.operate kill-node "$@"

# start a node again, on its directory as it is, and wait until it has caught up
[no-exit-message]
[positional-arguments]
start-node node *options:
    @exec {{ python }} -m tools.recipes.operate start-node "$@"

# take a node's disk for lost, if its group can do without: have it replaced by an empty one, wait until that has caught up
[no-exit-message]
[positional-arguments]
replace-disk node *options:
    @exec {{ python }} -m tools.recipes.operate replace-disk "$@"

# restart every node, one after the other, so that clients notice nothing: leaders hand over first
[no-exit-message]
[positional-arguments]
rolling-restart *options:
    @exec {{ python }} -m tools.recipes.operate rolling-restart "$@"

# end the cluster and remove the files that it made; keep=yes keeps them
[no-exit-message]
[positional-arguments]
down *options:
    @exec {{ python }} -m tools.recipes.operate down "$@"

# kill the leader of a partition again and again, and measure for how long no write is acknowledged; count=100
[no-exit-message]
[positional-arguments]
leaderkills *options:
    @exec {{ python }} -m tools.faults.leaderkills --just {{ just }} "$@"
