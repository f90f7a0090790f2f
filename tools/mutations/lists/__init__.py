"""The mutations, one module for each area of the product."""
