//! Memory and CPU accounting of ranks and of srun's tasks.

pub(super) mod accounting;
pub mod sample;
pub(super) mod task_meter;
