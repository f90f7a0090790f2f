"""Recognises the range deletes of MadKV's own backends by their keys, so that they hide no mistake in the log."""

import re

_CHORD = re.compile(rb"celery/[^/]+/chords/[^/]+/")
_CLEARABLE = re.compile(rb"(django|limits)/[^/]*/")


def is_chord_clean_up(start: bytes, before: bytes | None) -> bool:
    """Return whether a range lies within one Celery chord. Workers of version 0.5.0 delete each finished chord so."""
    return _is_within(_CHORD, start, before)


def is_cache_clear(start: bytes, before: bytes | None) -> bool:
    """Return whether a range lies within one Django cache, or one storage of rate limits."""
    return _is_within(_CLEARABLE, start, before)


def _is_within(prefixes: re.Pattern[bytes], start: bytes, before: bytes | None) -> bool:
    # Only the first batch of a large delete starts at the prefix itself.
    prefix = prefixes.match(start)
    if prefix is None or before is None:
        return False
    return before <= prefix[0].removesuffix(b"/") + b"0"  # "0" is the byte after "/"
