"""Helpers shared by all tools: option parsing, entry points, log directories and output."""
