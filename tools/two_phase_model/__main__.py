"""Searches the model of cross-partition transactions for schedules that violate an invariant.

python -m tools.two_phase_model                   all reachable states of every scene, in about two minutes
python -m tools.two_phase_model "write skew"      only this scene
python -m tools.two_phase_model --mistakes        each known mutation of the protocol, until an invariant fails
python -m tools.two_phase_model --random 300      random schedules: 3 groups, 6 clients, no request is ever dropped
python -m tools.two_phase_model --load 20         steps that a scan needs under continuous writes
"""

import sys
import time

from tools.two_phase_model.model import CHECK_INVARIANTS, MUTATIONS
from tools.two_phase_model.search import (
    KNOWN,
    RANDOM_SCENE,
    SCENES,
    explore,
    initial_state,
    random_schedules,
    scan_under_load,
)


def main() -> int:
    """Run the searches selected on the command line. Return 1 if a scene is unsound or a mutation is not caught."""
    passed = True
    words = sys.argv[1:]
    count = int(words[1]) if len(words) > 1 and words[0].startswith("--") else 300
    if words[:1] == ["--random"]:
        print(summary := random_schedules(RANDOM_SCENE, count))
        passed = summary.endswith("are sound")
    elif words[:1] == ["--load"]:
        print("steps until a scan under load finishes:", sorted(map(scan_under_load, range(count))))
    elif words[:1] == ["--mistakes"]:
        for mistake, name in KNOWN.items():
            MUTATIONS.add(mistake)
            states, why, path = explore(initial_state(*SCENES[name]))
            CHECK_INVARIANTS[0] = False
            outside = random_schedules(SCENES[name], count)
            CHECK_INVARIANTS[0] = True
            MUTATIONS.clear()
            passed &= bool(why)
            why = f"{why} ({len(path) + 1} steps, {states:,} states)" if why else "NOT CAUGHT"
            print(f"{mistake}: {why}. From outside: {outside}", flush=True)
    else:
        for name in words or SCENES:
            began = time.process_time()
            states, why, path = explore(initial_state(*SCENES[name]))
            print(f"{name:32} {states:9,} states {time.process_time() - began:5.0f} s  {why or 'sound'}", flush=True)
            for line in path:
                print("   ", line)
            passed &= not why
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
