python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())
bind := "module=p2:: just=" + just + " root=" + quote(justfile_directory()) + '; . "$root/justmod/arguments.sh"'
logs := "/tmp/madkv-p2"

# `bind` tells options from arguments, and leaves the options in "$@" (see arguments.sh).
#
# Before `just` 1.36, a default cannot refer to another parameter. So that of `backer_path` names it in angle brackets,
# and the recipe fills it in.

# list this module's recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list p2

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

# run the manager in the foreground; clients and servers reach it at 0.0.0.0:<man_port>
[no-exit-message]
[positional-arguments]
manager man_port="3666" servers="127.0.0.1:3777,127.0.0.1:3778,127.0.0.1:3779" backer_path="./backer.m.<man_port>" *options="":
    @fixed=3; {{ bind }}; exec {{ python }} -m tools.recipes.node run m madkv-manager \
        --man-port {{ quote(man_port) }} --servers {{ quote(servers) }} \
        --backer {{ quote(replace(backer_path, "<man_port>", man_port)) }} "$@" >&2

# run one server in the foreground; its id is its partition number
[no-exit-message]
[positional-arguments]
server id="0" manager="127.0.0.1:3666" api_port="3777" backer_path="./backer.s<id>" *options="":
    @fixed=4; {{ bind }}; exec {{ python }} -m tools.recipes.node run s{{ quote(id) }} madkv-server --partition {{ quote(id) }} \
        --managers {{ quote(manager) }} --api-port {{ quote(api_port) }} \
        --backer {{ quote(replace(backer_path, "<id>", id)) }} "$@" >&2

# run the line client: PUT, SWAP, GET, DELETE, SCAN or STOP on stdin, responses on stdout
[no-exit-message]
[positional-arguments]
client manager="127.0.0.1:3666" *options="":
    @fixed=1; {{ bind }}; exec {{ python }} -m madkv.client --managers {{ quote(manager) }} "$@"

# run one node in the foreground: the manager m, or a server s0, s1, s2
[no-exit-message]
[positional-arguments]
service node="s0" manager="127.0.0.1:3666" servers="127.0.0.1:3777,127.0.0.1:3778,127.0.0.1:3779" backer_prefix="./backer" *options="":
    @fixed=4; {{ bind }}; exec {{ python }} -m tools.recipes.node p2 {{ quote(node) }} {{ quote(manager) }} \
        {{ quote(servers) }} {{ quote(backer_prefix) }} "$@" >&2

# run testcase 1 on a temporary cluster, without a log
[no-exit-message]
test1: (_test "1")

[no-exit-message]
_test num:
    @exec {{ python }} -m tools.course.testcase {{ num }} --module p2 --just {{ just }}

# run testcase 1 on a temporary cluster, step by step
[no-exit-message]
[positional-arguments]
testcase num="1" *options="":
    @fixed=1; {{ bind }}; exec {{ python }} -m tools.course.testcase {{ quote(num) }} --module p2 --just {{ just }} \
        --log {{ quote(logs / "tests/test" + num + ".log") }} "$@"

# fuzz the running service with 5 clients and check every response; the first two arguments only name the log
[no-exit-message]
[positional-arguments]
fuzz nservers="1" crashing="no" manager="127.0.0.1:3666" *options="":
    @fixed=3; {{ bind }}; exec {{ python }} -m tools.course.fuzz 5 yes --module p2 --just {{ just }} \
        --log {{ quote(logs / "fuzz/fuzz-" + nservers + "-" + crashing + ".log") }} --address {{ quote(manager) }} "$@"

# like fuzz, on a temporary cluster, while servers are killed and restarted
[no-exit-message]
[positional-arguments]
crashfuzz nservers="3" crash="1" *options="":
    @fixed=2; {{ bind }}; exec {{ python }} -m tools.faults.crashfuzz p2 {{ quote(nservers) }} {{ quote(crash) }} \
        --just {{ just }} --log {{ quote(logs / "fuzz/fuzz-" + nservers + "-yes.log") }} "$@"

# run YCSB workload a to f with NCLIS clients against the running service; the third argument only names the log
[no-exit-message]
[positional-arguments]
bench nclis wload nservers="1" manager="127.0.0.1:3666" *options="":
    @fixed=4; {{ bind }}; exec {{ python }} -m tools.bench.run {{ quote(nclis) }} {{ quote(wload) }} --module p2 --just {{ just }} \
        --log {{ quote(logs / "bench/bench-" + nclis + "-" + replace(lowercase(wload), "/", "-") + "-" + nservers + ".log") }} \
        --address {{ quote(manager) }} "$@"

# produce all results for the report, on temporary clusters; quick=yes shortens the runs
[no-exit-message]
[positional-arguments]
all *options:
    @exec {{ python }} -m tools.bench.everything p2 --just {{ just }} "$@"

# write the report with its plots to report/proj2.md, and list any missing results
[no-exit-message]
[positional-arguments]
report *options:
    @exec {{ python }} --with=report -m tools.bench.report p2 "$@"
