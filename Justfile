# MadKV's recipes. They work from any directory and make what they need; relative paths in arguments start here.
# They run with the `just` of the environment (`./justw …`) or with any other from 1.36 on.

# a cluster on this machine, in the background
mod cluster 'justmod/cluster.just'
# certificates for TLS
mod tls 'justmod/tls.just'

# project 1: one server, in memory
[group('course project')]
mod p1 'justmod/proj1.just'
# project 2: partitions on durable servers, and a manager
[group('course project')]
mod p2 'justmod/proj2.just'
# project 3: replicated partitions and managers
[group('course project')]
mod p3 'justmod/proj3.just'
# the official YCSB
[group('course project')]
mod utils 'justmod/utils.just'

# real processes under faults
[group('tests and measurements')]
mod chaos 'justmod/chaos.just'
# simulated clusters under faults
[group('tests and measurements')]
mod sim 'justmod/sim.just'
# random bytes for every decoder and port
[group('tests and measurements')]
mod fuzz 'justmod/fuzz.just'
# the store on disk: power cuts, kills and speed
[group('tests and measurements')]
mod storage 'justmod/storage.just'
# speed
[group('tests and measurements')]
mod bench 'justmod/bench.just'

python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())

# list the recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list

# list the files as a tree
[private]
[no-exit-message]
tree:
    @exec {{ python }} -m tools.recipes.tree

# run a durable store in ./madkv-data, for programs on this machine, until Ctrl-C; options as of `madkv start`
[no-exit-message]
[positional-arguments]
start *options:
    @exec {{ python }} -m madkv.cli start ${MADKV_TLS:+--tls-cert "$MADKV_TLS/s0.pem" --tls-key "$MADKV_TLS/s0.key"} "$@"

# let a store grow from one machine to three while clients call it, kill the first, and check every answer: 15 seconds
[no-exit-message]
[positional-arguments]
demo *options:
    @exec {{ python }} -m tools.faults.demo --just {{ just }} "$@"

# check the project: lint, types and tests; full=yes runs the long tests, too
[no-exit-message]
[positional-arguments]
test *options:
    @exec {{ python }} --with={{ if options =~ 'full[= ]yes' { "peers" } else { "dev" } }} -m tools.check "$@"
