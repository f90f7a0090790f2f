"""Runs the programs of the manual and of examples/, as they are today and in each release, with and without TLS."""
