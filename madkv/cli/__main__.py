"""`python -m madkv.cli`, which is equivalent to `madkv`."""

import sys

from madkv.cli import main

if __name__ == "__main__":
    sys.exit(main())
