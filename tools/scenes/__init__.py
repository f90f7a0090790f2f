"""Scenes: short scripted simulations that inject faults at chosen moments, each to exercise one rule.

Start with `scene.py` (simulated groups) and `sandbox.py` (real components). A scene's name derives from its function
and is a released argument; its docstring is shown to students.
"""
