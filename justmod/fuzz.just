python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())

# list this module's recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list fuzz

# run coverage-guided fuzzing on one target; options: target= (see fuzz::targets) seconds=60 --keep
[no-exit-message]
[positional-arguments]
run +options:
    @exec {{ python }} --with=fuzz -m tools.fuzzing.run "$@"

# fuzz every target, one after another; options: seconds=60 for each, --keep
[no-exit-message]
[positional-arguments]
all *options:
    @exec {{ python }} --with=fuzz -m tools.fuzzing.run "$@"

# list the targets
[no-exit-message]
targets:
    @exec {{ python }} -m tools.fuzzing.run --list

# minimise the corpus: drop inputs that add no coverage; options: target=
[no-exit-message]
[positional-arguments]
minimise *options:
    @exec {{ python }} --with=fuzz -m tools.fuzzing.run --minimise "$@"

# send garbage to every port of a cluster under client load; options: seconds=60 seed=
[no-exit-message]
[positional-arguments]
processes *options:
    @exec {{ python }} -m tools.fuzzing.processes --just {{ just }} "$@"
