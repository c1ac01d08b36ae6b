"""Checkpointing jobs under interruptions."""
