"""Small recipes."""
