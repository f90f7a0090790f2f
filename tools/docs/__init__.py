"""Generates parts of the documentation: the reference pages, and the README's picture."""
