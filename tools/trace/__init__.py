"""The story of a simulated run: a recorder that only observes, and writers that tell it as text and as a page."""
