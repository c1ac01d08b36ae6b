//! Memory and CPU accounting of ranks and of srun's tasks.

pub(crate) mod accounting;
pub mod sample;
pub(super) mod task_meter;
