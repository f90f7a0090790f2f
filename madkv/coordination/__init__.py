"""Holds only a module that stored pickles name."""
