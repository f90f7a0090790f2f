"""What every long-running process needs, a gateway as well as a node: its reactor, its log and its watchdogs."""
