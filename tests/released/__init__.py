"""Backward compatibility: each release's data, the newest one's interface, and tests that they still work."""
