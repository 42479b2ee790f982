"""Submits and follows Starling's jobs. See docs/how-to/python.md."""

from ._client import Client
from ._command import IncompleteResult, JobFailed, JobOwnerWarning, StarlingError, TrialWarning, WaitTimeout
from ._inside import commit, report
from ._job import Job, Status
from ._sweep import Sweep, Trial

__all__ = [
    "Client",
    "IncompleteResult",
    "Job",
    "JobFailed",
    "JobOwnerWarning",
    "StarlingError",
    "Status",
    "Sweep",
    "Trial",
    "TrialWarning",
    "WaitTimeout",
    "commit",
    "report",
]
