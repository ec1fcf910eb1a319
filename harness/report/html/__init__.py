"""Writes sections as one HTML file that is readable without a network."""
