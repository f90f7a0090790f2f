python := quote(justfile_directory() / "justmod/python")
just := quote(just_executable())
bind := "module=tls:: just=" + just + " root=" + quote(justfile_directory()) + '; . "$root/justmod/arguments.sh"'

# list this module's recipes
[private]
default:
    @exec {{ just }} --justfile {{ quote(justfile()) }} --list tls

# create a CA and certificates for the nodes of p1, p2 or p3, for clients and for an operator; options: addresses as the recipes take them, dir=./tls clients=client days= ca=
[no-exit-message]
[positional-arguments]
make project="p3" *options="":
    @fixed=1; {{ bind }}; exec {{ python }} -m tools.recipes.certificates {{ quote(project) }} "$@"
