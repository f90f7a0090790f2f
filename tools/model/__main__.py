"""Searches the model of cross-partition transactions for schedules that violate an invariant.

python -m tools.model                   all reachable states of every scene, in about two minutes
python -m tools.model "write skew"      only this scene
python -m tools.model --mistakes        each known mutation of the protocol, until an invariant fails
python -m tools.model --random 300      random schedules: 3 groups, 6 clients, no request is ever dropped
python -m tools.model --load 20         steps that a scan needs under continuous writes
"""

import sys
import time

from tools.model.model import INSIDE, MISTAKES
from tools.model.search import KNOWN, SCENES, STORM, explore, first, scan_under_load, storms


def main() -> None:
    """Run the searches selected on the command line."""
    words = sys.argv[1:]
    count = int(words[1]) if len(words) > 1 and words[0].startswith("--") else 300
    if words[:1] == ["--random"]:
        print(storms(STORM, count))
    elif words[:1] == ["--load"]:
        print("steps until a scan under load finishes:", sorted(map(scan_under_load, range(count))))
    elif words[:1] == ["--mistakes"]:
        for mistake, name in KNOWN.items():
            MISTAKES.add(mistake)
            states, why, path = explore(first(*SCENES[name]))
            INSIDE[0] = False
            outside = storms(SCENES[name], count)
            INSIDE[0] = True
            MISTAKES.clear()
            why = f"{why} ({len(path) + 1} steps, {states:,} states)" if why else "NOT CAUGHT"
            print(f"{mistake}: {why}. From outside: {outside}", flush=True)
    else:
        for name in words or SCENES:
            began = time.process_time()
            states, why, path = explore(first(*SCENES[name]))
            print(f"{name:32} {states:9,} states {time.process_time() - began:5.0f} s  {why or 'sound'}", flush=True)
            for line in path:
                print("   ", line)


if __name__ == "__main__":
    main()
