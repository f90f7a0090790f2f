"""Builds the static site: the manual, the tour, and the laboratory and exercises that run in the browser."""
