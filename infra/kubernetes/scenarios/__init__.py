"""Tests the operator and its Helm chart with real pods."""

from . import application, bad_input, certificates, election, manual, operations, recovery

__all__ = ["application", "bad_input", "certificates", "election", "manual", "operations", "recovery"]
