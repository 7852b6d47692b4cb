"""Rules of the clients' behaviour that need their own steps. Each rule is a function, and is named after it."""

from . import calls, delays, filters, gaps, groups, idempotency, jobs
from .trial import RULES, Trial

__all__ = ["RULES", "Trial", "calls", "delays", "filters", "gaps", "groups", "idempotency", "jobs"]
