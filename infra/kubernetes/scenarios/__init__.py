"""Tests the operator and its Helm chart with real pods."""

from . import application, bad_input, certificates, manual, operations, recovery

__all__ = ["application", "bad_input", "certificates", "manual", "operations", "recovery"]
