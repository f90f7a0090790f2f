python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())

# list this module
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list storage

# open IMAGES data files as power cuts could have left them; options: seed= first=
[no-exit-message]
[positional-arguments]
crash images *options="":
    @shift; [ "$*" ] || set --; exec {{ python }} -m tools.storage.crash {{ quote(images) }} "$@"

# kill a writing process ROUNDS times, and open its data each time; option: seed=
[no-exit-message]
[positional-arguments]
kill rounds *options="":
    @shift; [ "$*" ] || set --; exec {{ python }} -m tools.storage.kill {{ quote(rounds) }} "$@"

# measure a store of 1,000,000 keys of 1 KB against its limits (two minutes, 9 GB of disk); option: keys=
[no-exit-message]
[positional-arguments]
measure *options:
    @exec {{ python }} -m tools.storage.measure "$@"
