"""Searches the model of transactions across partitions for schedules that break a promise.

python -m tools.model                   every scene: all states that can be reached, in about two minutes
python -m tools.model "write skew"      this scene alone
python -m tools.model --mistakes        the protocol with each known mistake, until a promise breaks
python -m tools.model --random 300      random schedules: 3 groups, 6 clients, no request is ever dropped
python -m tools.model --load 20         how soon a scan ends while writers never pause
"""

import sys
import time

from tools.model.model import INSIDE, MISTAKES
from tools.model.search import KNOWN, SCENES, STORM, explore, first, scan_under_load, storms


def main() -> None:
    """Run the searches that the arguments ask for."""
    words = sys.argv[1:]
    count = int(words[1]) if len(words) > 1 and words[0].startswith("--") else 300
    if words[:1] == ["--random"]:
        print(storms(STORM, count))
    elif words[:1] == ["--load"]:
        print("a scan under load ends after so many steps:", sorted(map(scan_under_load, range(count))))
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
