python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())

# list this module's recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list utils

# install the tools (runner, checker, report generator) if necessary
build:
    @exec {{ python }} --with=report -c 'import tools.bench, tools.course, sys; print("ready:", sys.prefix)'

# remove caches and build and test artifacts; keep logs, reports, ycsb/ and .venv
clean:
    @exec {{ python }} -B -m tools.recipes.clean

# download the official YCSB 0.17.0 to ycsb/
[no-exit-message]
ycsb:
    @exec {{ python }} -m tools.course.ycsb
