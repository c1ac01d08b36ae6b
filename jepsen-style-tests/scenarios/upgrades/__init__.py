"""Upgrades from each release, and the data that it stored."""
