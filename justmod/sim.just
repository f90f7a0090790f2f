python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())

# list this module
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list sim

# simulate COUNT storms over replicated groups; first=SEED chooses the seeds
[no-exit-message]
[positional-arguments]
run count *options:
    @exec {{ python }} -m tools.sim run "$@"

# tell what happens with a seed; detail=messages: every message; page=yes: a page; mistake=NAME: with a known mistake
[no-exit-message]
[positional-arguments]
replay seed *options:
    @exec {{ python }} -m tools.mutations.replay "$@"

# write all pages of docs/tour.md into a DIRECTORY (tour), with an index, to be read there or put on a web server
[no-exit-message]
[positional-arguments]
tour *directory:
    @exec {{ python }} -m tools.mutations.tour "$@"

# list the mistakes that `replay mistake=NAME` can plant, with the sections of the Raft paper
[no-exit-message]
mistakes:
    @exec {{ python }} -m tools.mutations.replay --list

# plant known mistakes in a copy of the code, one at a time, and show which check catches each
[no-exit-message]
[positional-arguments]
mutations *options:
    @exec {{ python }} --with=dev -m tools.mutations "$@"

# open a page on which you drive simulated replicas and cause the faults; FILE is a saved session; port=N, open=no
[no-exit-message]
[positional-arguments]
lab *options:
    @exec {{ python }} -m tools.lab "$@"

# list exercises in which you write one of Raft's rules; NUMBER: begin this one, or check your answer; page=yes: a page
[no-exit-message]
[positional-arguments]
exercise *options:
    @exec {{ python }} -m tools.exercises "$@"
