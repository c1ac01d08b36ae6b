//! Tests of the `ares` binary, grouped by subject. They share one program to save link time.

mod api;
mod command_line;
mod harness;
mod jobs;
mod nodes;
mod observability;
mod replication;
mod scheduler;
mod security;
mod simulator;
mod slurm;
