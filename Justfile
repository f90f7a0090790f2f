# MadKV's recipes. They work from any directory and install what they need. Relative paths in arguments start here.
# Run them with `./justw …`, which uses the `just` in .venv, or with any `just` from 1.34 on.

# certificates for TLS
mod tls 'justmod/tls.just'

# the Raft laboratory, tour and exercises, and the simulator that they run on
[group('learning')]
mod sim 'justmod/sim.just'

# project 1: one server, in memory
[group('course project')]
mod p1 'justmod/proj1.just'
# project 2: partitions on durable servers, and a manager
[group('course project')]
mod p2 'justmod/proj2.just'
# project 3: replicated partitions and managers
[group('course project')]
mod p3 'justmod/proj3.just'
# the course's utilities and the official YCSB
[group('course project')]
mod utils 'justmod/utils.just'

# fault injection on real processes
[group('tests and measurements')]
mod chaos 'justmod/chaos.just'
# fuzzing of every decoder and port
[group('tests and measurements')]
mod fuzz 'justmod/fuzz.just'
# the storage engine: power loss, crashes and performance
[group('tests and measurements')]
mod storage 'justmod/storage.just'
# benchmarks
[group('tests and measurements')]
mod bench 'justmod/bench.just'

# build the manual as a site; generate its reference pages and pictures
mod docs 'justmod/docs.just'

python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())
bind := "module= just=" + just + " root=" + quote(justfile_directory()) + '; . "$root/justmod/arguments.sh"'

# list the recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list

# list the files as a tree
[no-exit-message]
tree:
    @exec {{ python }} -m tools.recipes.tree

# run a durable store in ./madkv-data, for local clients, until Ctrl-C; takes the options of `madkv start`
[no-exit-message]
[positional-arguments]
start *options:
    @fixed=0; {{ bind }}; MADKV_UNDER_JUST=1 exec {{ python }} -m madkv.cli start ${MADKV_TLS:+--tls-cert "$MADKV_TLS/s0.pem" --tls-key "$MADKV_TLS/s0.key"} "$@"

# grow a cluster from one machine to three under load, kill the first, and check every response (15 seconds)
[no-exit-message]
[positional-arguments]
demo *options:
    @exec {{ python }} -m tools.faults.demo --just {{ just }} "$@"

# check the project: lint, types and tests; full=yes includes the long tests
[no-exit-message]
[positional-arguments]
test *options:
    @exec {{ python }} --with={{ if options =~ 'full[= ]yes' { "peers" } else { "dev" } }} -m tools.check "$@"

# run the gate's tests, and fail if they run less than 90 % of the product's lines (ten minutes)
[no-exit-message]
[positional-arguments]
coverage *options:
    @exec {{ python }} --with=dev -m tools.check fast=yes coverage=yes --stage=test,integration "$@"
