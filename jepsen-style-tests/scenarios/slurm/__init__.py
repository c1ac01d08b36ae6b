"""The comparison of Ares's Slurm commands with Slurm."""
