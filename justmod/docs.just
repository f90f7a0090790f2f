python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())

# list this module's recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list docs

# write docs/api.md and docs/commands.md from the docstrings and the argument parsers
[no-exit-message]
references:
    @exec {{ python }} -m tools.docs

# take the README's picture of the laboratory, as FILE (default: docs/lab.png); needs Chromium
[no-exit-message]
[positional-arguments]
picture *file:
    @exec {{ python }} --with=report -m tools.docs.picture "$@"
