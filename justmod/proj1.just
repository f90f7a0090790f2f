python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())
logs := "/tmp/madkv-p1"

# Trailing options are handed on word by word as "$@". Older versions of `just` want a default for them, which then
# comes as one empty word: `set --` drops it. The tools see for themselves when the word in the address's place is an
# option; so the options come right behind it.

# list this module
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list p1

# install all that these recipes need
[private]
[no-exit-message]
deps:
    @exec {{ python }} --with=report -c 'import sys; print("ready:", sys.prefix)'

# make sure that MadKV itself is installed (nothing is compiled)
[private]
[no-exit-message]
build:
    @exec {{ python }} -c 'import madkv, sys; print("ready: MadKV", madkv.__version__, "in", sys.prefix)'

# remove caches and build products; data, logs and reports stay
[no-exit-message]
clean:
    @exec {{ python }} -B -m tools.recipes.clean

# end all MadKV processes of this checkout
[no-exit-message]
kill:
    @exec {{ python }} -m tools.recipes.kill

# start the server in this terminal
[no-exit-message]
[positional-arguments]
server listen="0.0.0.0:3777" *options="":
    @shift; [ "$*" ] || set --; exec {{ python }} -m tools.recipes.node run s0 madkv-server --listen {{ quote(listen) }} "$@" >&2

# a client: type PUT, SWAP, GET, DELETE, SCAN or STOP, and read the answers
[no-exit-message]
[positional-arguments]
client server="127.0.0.1:3777" *options="":
    @shift; [ "$*" ] || set --; exec {{ python }} -m madkv.client --server {{ quote(server) }} "$@"

# testcase 1, without a log
[private]
[no-exit-message]
test1 server="127.0.0.1:3777": (_test "1" server)

# testcase 2, without a log
[private]
[no-exit-message]
test2 server="127.0.0.1:3777": (_test "2" server)

# testcase 3, without a log
[private]
[no-exit-message]
test3 server="127.0.0.1:3777": (_test "3" server)

# testcase 4, without a log
[private]
[no-exit-message]
test4 server="127.0.0.1:3777": (_test "4" server)

# testcase 5, without a log
[private]
[no-exit-message]
test5 server="127.0.0.1:3777": (_test "5" server)

[no-exit-message]
_test num server:
    @exec {{ python }} -m tools.course.testcase {{ num }} --module p1 --just {{ just }} --address {{ quote(server) }}

# run the whole long-running service: in project 1, the server
[private]
[no-exit-message]
[positional-arguments]
service listen="0.0.0.0:3777" *options="":
    @shift; [ "$*" ] || set --; exec {{ python }} -m tools.recipes.node run s0 madkv-server --listen {{ quote(listen) }} "$@" >&2

# run testcase 1 to 5 against the running server, step by step
[no-exit-message]
[positional-arguments]
testcase num server="127.0.0.1:3777" *options="":
    @shift 2; [ "$*" ] || set --; exec {{ python }} -m tools.course.testcase {{ quote(num) }} --module p1 --just {{ just }} \
        --log {{ quote(logs / "tests/test" + num + ".log") }} --address {{ quote(server) }} "$@"

# call the running server with NCLIS clients and check every answer; conflict=yes: all use the same keys
[no-exit-message]
[positional-arguments]
fuzz nclis conflict="no" server="127.0.0.1:3777" *options="":
    @shift 3; [ "$*" ] || set --; exec {{ python }} -m tools.course.fuzz {{ quote(nclis) }} {{ quote(conflict) }} --module p1 --just {{ just }} \
        --log {{ quote(logs / "fuzz/fuzz-" + nclis + "-" + conflict + ".log") }} --address {{ quote(server) }} "$@"

# measure YCSB workload a to f with NCLIS clients against the running server
[no-exit-message]
[positional-arguments]
bench nclis wload server="127.0.0.1:3777" *options="":
    @shift 3; [ "$*" ] || set --; exec {{ python }} --with=bench -m tools.bench.run {{ quote(nclis) }} {{ quote(wload) }} --module p1 --just {{ just }} \
        --log {{ quote(logs / "bench/bench-" + nclis + "-" + replace(lowercase(wload), "/", "-") + ".log") }} \
        --address {{ quote(server) }} "$@"

# make all results that the report needs, on a server of its own; quick=yes makes short ones
[no-exit-message]
[positional-arguments]
all *options:
    @exec {{ python }} --with=bench -m tools.bench.everything p1 --just {{ just }} "$@"

# write the report with its plots to report/proj1.md; it lists missing results
[no-exit-message]
[positional-arguments]
report *options:
    @exec {{ python }} --with=report -m tools.bench.report p1 "$@"
