"""A served model under faults."""
