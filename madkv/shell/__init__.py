"""Commands for terminals and shell scripts.

Start with `get_put` and `keys`, which have the commands for pairs. `prompt` has `madkv shell`, and `watch`, `lock` and
`queue` have their namesakes. They show bytes as text with `words`, and as JSON with `jsonl`. `terminal` edits lines.
"""
