"""Backward compatibility: records of each release's interface and data, and tests that they still work."""
