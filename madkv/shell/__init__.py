"""Commands for terminals and shell scripts.

Start with `keys`, which has `madkv put`, `get`, `delete` and `list`. `prompt` has `shell` and `watch`, and `lock` has
`lock`. They show bytes as text with `words`, and as JSON with `jsonl`. `terminal` has line editing.
"""
