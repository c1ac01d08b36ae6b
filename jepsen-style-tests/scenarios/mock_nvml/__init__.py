"""Runs Ares on NVIDIA's mock of its management library."""
