//! Finds the cause of a failed or hung job in its output.
