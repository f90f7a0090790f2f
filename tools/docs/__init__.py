"""Generates parts of the documentation: the two reference pages, and the README's picture."""
