python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())
bind := "module=p3:: just=" + just + " root=" + quote(justfile_directory()) + '; . "$root/justmod/arguments.sh"'
logs := "/tmp/madkv-p3"

# `bind` tells options from arguments, and leaves the options in "$@" (see arguments.sh).
#
# Before `just` 1.36, a default cannot refer to another parameter. So that of `backer_path` names it in angle brackets,
# and the recipe fills it in.

# list this module's recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list p3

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

# run one manager in the foreground; clients and servers reach it at 0.0.0.0:<man_port>, the other managers at <p2p_port>
[no-exit-message]
[positional-arguments]
manager rep_id="0" man_port="3666" p2p_port="3606" peers="127.0.0.1:3607,127.0.0.1:3608" server_rf="3" servers="127.0.0.1:3777,127.0.0.1:3778,127.0.0.1:3779,127.0.0.1:3780,127.0.0.1:3781,127.0.0.1:3782" backer_path="./backer.m.<rep_id>" *options="":
    @fixed=7; {{ bind }}; exec {{ python }} -m tools.recipes.node run m.{{ quote(rep_id) }} madkv-manager --replica {{ quote(rep_id) }} \
        --man-port {{ quote(man_port) }} --p2p-port {{ quote(p2p_port) }} --peers {{ quote(peers) }} \
        --server-rf {{ quote(server_rf) }} --servers {{ quote(servers) }} \
        --backer {{ quote(replace(backer_path, "<rep_id>", rep_id)) }} "$@" >&2

# run one server in the foreground: a replica of a partition
[no-exit-message]
[positional-arguments]
server part_id="0" rep_id="0" managers="127.0.0.1:3666,127.0.0.1:3667,127.0.0.1:3668" api_port="3777" p2p_port="3707" peers="127.0.0.1:3708,127.0.0.1:3709" backer_path="./backer.s<part_id>.<rep_id>" *options="":
    @fixed=7; {{ bind }}; exec {{ python }} -m tools.recipes.node run s{{ quote(part_id) }}.{{ quote(rep_id) }} madkv-server --partition {{ quote(part_id) }} \
        --replica {{ quote(rep_id) }} --managers {{ quote(managers) }} --api-port {{ quote(api_port) }} \
        --p2p-port {{ quote(p2p_port) }} --peers {{ quote(peers) }} \
        --backer {{ quote(replace(replace(backer_path, "<part_id>", part_id), "<rep_id>", rep_id)) }} "$@" >&2

# run the line client: PUT, SWAP, GET, DELETE, SCAN or STOP on stdin, responses on stdout
[no-exit-message]
[positional-arguments]
client managers="127.0.0.1:3666,127.0.0.1:3667,127.0.0.1:3668" *options="":
    @fixed=1; {{ bind }}; exec {{ python }} -m madkv.client --managers {{ quote(managers) }} "$@"

# run one node in the foreground: a manager m.0 to m.2, or a replica s0.0 to s1.2
[no-exit-message]
[positional-arguments]
service node="s0.0" managers="127.0.0.1:3666,127.0.0.1:3667,127.0.0.1:3668" manager_p2ps="127.0.0.1:3606,127.0.0.1:3607,127.0.0.1:3608" server_rf="3" servers="127.0.0.1:3777,127.0.0.1:3778,127.0.0.1:3779,127.0.0.1:3780,127.0.0.1:3781,127.0.0.1:3782" server_p2ps="127.0.0.1:3707,127.0.0.1:3708,127.0.0.1:3709,127.0.0.1:3710,127.0.0.1:3711,127.0.0.1:3712" backer_prefix="./backer" *options="":
    @fixed=7; {{ bind }}; exec {{ python }} -m tools.recipes.node p3 {{ quote(node) }} {{ quote(managers) }} \
        {{ quote(manager_p2ps) }} {{ quote(server_rf) }} {{ quote(servers) }} {{ quote(server_p2ps) }} {{ quote(backer_prefix) }} "$@" >&2

# run testcase 1 on a temporary cluster, without a log
[no-exit-message]
test1: (_test "1")

# run testcase 2 on a temporary cluster, without a log
[no-exit-message]
test2: (_test "2")

# run testcase 3 on a temporary cluster, without a log
[no-exit-message]
test3: (_test "3")

# run testcase 4 on a temporary cluster, without a log
[no-exit-message]
test4: (_test "4")

[no-exit-message]
_test num:
    @exec {{ python }} -m tools.course.testcase {{ num }} --module p3 --just {{ just }}

# run testcase 1 to 4 on a temporary cluster, step by step
[no-exit-message]
[positional-arguments]
testcase num="1" *options="":
    @fixed=1; {{ bind }}; exec {{ python }} -m tools.course.testcase {{ quote(num) }} --module p3 --just {{ just }} \
        --log {{ quote(logs / "tests/test" + num + ".log") }} "$@"

# fuzz the running service with 5 clients and check every response; the first two arguments only name the log
[no-exit-message]
[positional-arguments]
fuzz server_rf="5" crashing="no" managers="127.0.0.1:3666,127.0.0.1:3667,127.0.0.1:3668" *options="":
    @fixed=3; {{ bind }}; exec {{ python }} -m tools.course.fuzz 5 yes --module p3 --just {{ just }} \
        --log {{ quote(logs / "fuzz/fuzz-" + server_rf + "-" + crashing + ".log") }} --address {{ quote(managers) }} "$@"

# like fuzz, on a temporary cluster, while two of five replicas are killed and restarted
[no-exit-message]
[positional-arguments]
crashfuzz server_rf="5" crash="" *options="":
    @fixed=2; {{ bind }}; exec {{ python }} -m tools.faults.crashfuzz p3 {{ quote(server_rf) }} {{ quote(crash) }} \
        --just {{ just }} --log {{ quote(logs / "fuzz/fuzz-" + server_rf + "-yes.log") }} "$@"

# run YCSB workload a to f with NCLIS clients against the running service; the third argument only names the log
[no-exit-message]
[positional-arguments]
bench nclis wload server_rf="3" managers="127.0.0.1:3666,127.0.0.1:3667,127.0.0.1:3668" *options="":
    @fixed=4; {{ bind }}; exec {{ python }} -m tools.bench.run {{ quote(nclis) }} {{ quote(wload) }} --module p3 --just {{ just }} \
        --log {{ quote(logs / "bench/bench-" + nclis + "-" + replace(lowercase(wload), "/", "-") + "-" + server_rf + ".log") }} \
        --address {{ quote(managers) }} "$@"

# produce all results for the report, on temporary clusters; quick=yes shortens the runs
[no-exit-message]
[positional-arguments]
all *options:
    @exec {{ python }} -m tools.bench.everything p3 --just {{ just }} "$@"

# write the report with its plots to report/proj3.md, and list any missing results
[no-exit-message]
[positional-arguments]
report *options:
    @exec {{ python }} --with=report -m tools.bench.report p3 "$@"
