"""Runs one target under atheris for `tools.fuzzing.run`. Arguments after the target's name go to libFuzzer.

Only `madkv` is instrumented, because coverage of the target's own code is irrelevant.
"""

import os
import sys

import atheris
from twisted.logger import globalLogBeginner

with atheris.instrument_imports(include=["madkv"]):
    from tools.fuzzing.targets import TARGETS

if __name__ == "__main__":
    # Until logging starts, Twisted buffers events and the objects they refer to, which would look like a leak.
    globalLogBeginner.beginLoggingTo([], redirectStandardIO=False)
    _, target, *words = sys.argv
    atheris.Setup([os.environ["MADKV_FUZZ"], *words], TARGETS[target])  # libFuzzer re-executes argv[0]
    atheris.Fuzz()
