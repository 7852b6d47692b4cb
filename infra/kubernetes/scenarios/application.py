"""Scenarios of the application resources."""
