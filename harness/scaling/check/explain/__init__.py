"""Puts a decision into words, for the terminal, a pull request and CI servers."""
