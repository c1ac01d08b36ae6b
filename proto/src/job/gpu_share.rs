//! Shares of a GPU, which messages count in thousandths.

use crate::v1;

pub const MILLI_PER_GPU: u32 = 1_000;

/// The cause of a failed attempt that used more GPU memory than its share.
pub const OVERRUN_CAUSE: &str = "GPU_MEMORY";

/// 0.25 for 250.
pub fn fraction(milli: impl Into<u64>) -> f64 {
    milli.into() as f64 / f64::from(MILLI_PER_GPU)
}

impl v1::Shape {
    pub fn is_gpu_share(&self) -> bool {
        self.gpu_share_milli > 0 || self.gpu_share_mib > 0
    }
}

impl v1::Gpu {
    /// The jobs that hold this GPU or a share of it.
    pub fn job_ids(&self) -> Vec<u64> {
        match self.shares.as_slice() {
            [] if self.job_id != 0 => vec![self.job_id],
            shares => shares.iter().map(|share| share.job_id).collect(),
        }
    }
}
