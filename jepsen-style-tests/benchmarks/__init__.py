"""The measurements of the command `figures`."""
