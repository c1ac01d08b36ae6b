//! Slurm's output formats: columns, tables, times and resource usage.

pub mod columns;
pub mod table;
pub mod times;
pub mod tres;
