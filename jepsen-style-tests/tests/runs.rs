//! Runs of real clusters under faults, and what judges them.

mod checkpoints;
mod clients;
mod damage;
mod fleet;
mod jobs;
mod membership;
mod replicas;
mod schedule;
mod scripts;
mod simulation;
