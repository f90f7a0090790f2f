"""The state machine. No I/O."""
