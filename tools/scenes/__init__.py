"""Scripted simulations."""
