"""Command lines for the gateways of tests."""

import sys


def patient(preparation=""):
    """Return a `madkv` whose gateway waits for the store for long, so that a stall of the host fails no command."""
    patch = "import sys, madkv.gateway.limits as limits; limits.TIMEOUT_SECONDS = 50"
    return sys.executable, "-c", f"{patch}\n{preparation}\nfrom madkv.cli import main; sys.exit(main())"
