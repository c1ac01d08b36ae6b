"""Starts clusters of real processes, runs commands on them, waits and cleans up.

The modules `namespaces`, `network` and `accounts` add what needs root.
"""

from .client import REPO, Client, find_binary, without_settings
from .cluster import Cluster
from .waiting import Failure, require, until

__all__ = ["REPO", "Client", "Cluster", "Failure", "find_binary", "require", "until", "without_settings"]
