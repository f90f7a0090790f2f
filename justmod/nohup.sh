# `nohup` ignores SIGHUP, but `just` resets that. What remains of `nohup` is that no standard stream is a terminal.
[ -t 0 ] || [ -t 1 ] || [ -t 2 ] || trap '' HUP
