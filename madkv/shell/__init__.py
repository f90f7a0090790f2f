"""Commands for terminals and shell scripts: `madkv shell` and `madkv watch` (prompt.py), and `madkv lock` (lock.py)."""
