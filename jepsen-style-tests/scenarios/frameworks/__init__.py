"""Real training frameworks under the commands of the guide."""
