"""The live page of a running command: a small web server on loopback, and what it serves."""
