python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())
bind := "module=p1:: just=" + just + " root=" + quote(justfile_directory()) + '; . "$root/justmod/arguments.sh"'
logs := "/tmp/madkv-p1"

# `bind` tells options from arguments, and leaves the options in "$@" (see arguments.sh).

# list this module's recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list p1

# install the dependencies of these recipes
[no-exit-message]
deps:
    @exec {{ python }} --with=report -c 'import sys; print("ready:", sys.prefix)'

# install MadKV if necessary (there is nothing to compile)
[no-exit-message]
build:
    @exec {{ python }} -c 'import madkv, sys; print("ready: MadKV", madkv.__version__, "in", sys.prefix)'

# remove caches and build artifacts; keep data, logs and reports
[no-exit-message]
clean:
    @exec {{ python }} -B -m tools.recipes.clean

# stop all MadKV processes of this checkout
[no-exit-message]
kill:
    @exec {{ python }} -m tools.recipes.kill

# run the server in the foreground
[no-exit-message]
[positional-arguments]
server listen="0.0.0.0:3777" *options="":
    @fixed=1; {{ bind }}; exec {{ python }} -m tools.recipes.node run s0 madkv-server --in-memory --listen {{ quote(listen) }} "$@" >&2

# run the line client: PUT, SWAP, GET, DELETE, SCAN or STOP on stdin, responses on stdout
[no-exit-message]
[positional-arguments]
client server="127.0.0.1:3777" *options="":
    @fixed=1; {{ bind }}; exec {{ python }} -m madkv.client --server {{ quote(server) }} "$@"

# run testcase 1 against the running server, without a log
[no-exit-message]
test1 server="127.0.0.1:3777": (_test "1" server)

# run testcase 2 against the running server, without a log
[no-exit-message]
test2 server="127.0.0.1:3777": (_test "2" server)

# run testcase 3 against the running server, without a log
[no-exit-message]
test3 server="127.0.0.1:3777": (_test "3" server)

# run testcase 4 against the running server, without a log
[no-exit-message]
test4 server="127.0.0.1:3777": (_test "4" server)

# run testcase 5 against the running server, without a log
[no-exit-message]
test5 server="127.0.0.1:3777": (_test "5" server)

[no-exit-message]
[positional-arguments]
_test num server="127.0.0.1:3777" *options="":
    @fixed=2; {{ bind }}; exec {{ python }} -m tools.course.testcase {{ num }} --module p1 --just {{ just }} --address {{ quote(server) }} "$@"

# run the service in the foreground: in project 1, the server
[no-exit-message]
[positional-arguments]
service listen="0.0.0.0:3777" *options="":
    @fixed=1; {{ bind }}; exec {{ python }} -m tools.recipes.node run s0 madkv-server --in-memory --listen {{ quote(listen) }} "$@" >&2

# run testcase 1 to 5 against the running server, step by step
[no-exit-message]
[positional-arguments]
testcase num server="127.0.0.1:3777" *options="":
    @fixed=2; {{ bind }}; exec {{ python }} -m tools.course.testcase {{ quote(num) }} --module p1 --just {{ just }} \
        --log {{ quote(logs / "tests/test" + num + ".log") }} --address {{ quote(server) }} "$@"

# fuzz the running server with NCLIS clients and check every response; conflict=yes: they share their keys
[no-exit-message]
[positional-arguments]
fuzz nclis conflict="no" server="127.0.0.1:3777" *options="":
    @fixed=3; {{ bind }}; exec {{ python }} -m tools.course.fuzz {{ quote(nclis) }} {{ quote(conflict) }} --module p1 --just {{ just }} \
        --log {{ quote(logs / "fuzz/fuzz-" + nclis + "-" + conflict + ".log") }} --address {{ quote(server) }} "$@"

# run YCSB workload a to f with NCLIS clients against the running server
[no-exit-message]
[positional-arguments]
bench nclis wload server="127.0.0.1:3777" *options="":
    @fixed=3; {{ bind }}; exec {{ python }} -m tools.bench.run {{ quote(nclis) }} {{ quote(wload) }} --module p1 --just {{ just }} \
        --log {{ quote(logs / "bench/bench-" + nclis + "-" + replace(lowercase(wload), "/", "-") + ".log") }} \
        --address {{ quote(server) }} "$@"

# produce all results for the report, on a temporary server; quick=yes shortens the runs
[no-exit-message]
[positional-arguments]
all *options:
    @exec {{ python }} -m tools.bench.everything p1 --just {{ just }} "$@"

# write the report with its plots to report/proj1.md, and list any missing results
[no-exit-message]
[positional-arguments]
report *options:
    @exec {{ python }} --with=report -m tools.bench.report p1 "$@"
