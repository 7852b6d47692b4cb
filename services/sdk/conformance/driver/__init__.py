"""Runs the conformance tests of all clients. See ../README.md."""
