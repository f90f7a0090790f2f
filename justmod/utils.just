python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())

# list this module
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list utils

# make sure that the tools (runner, checker, report) are installed
[private]
build:
    @exec {{ python }} --with=report -c 'import tools.bench, tools.course, sys; print("ready:", sys.prefix)'

# remove caches and other by-products of building and testing; logs, reports, ycsb/ and the environment stay
[private]
clean:
    @exec {{ python }} -B -m tools.recipes.clean

# download the official YCSB 0.17.0 to ycsb/
[no-exit-message]
ycsb:
    @exec {{ python }} -m tools.course.ycsb
