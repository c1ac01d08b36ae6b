"""Everyday tasks on one busy cluster."""
