//! Shares of a GPU: requests, grants and the site's setting. `nodes::gpu_share` has the rules.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::id::UserId;

/// Fractions of GPUs are counted in thousandths.
pub const MILLI_PER_GPU: u32 = 1_000;

/// Converts whole GPUs to thousandths.
pub fn to_milli(gpus: u32) -> u32 {
    gpus.saturating_mul(MILLI_PER_GPU)
}

/// The GPU time of holding `milli` thousandths for `ms`, rounded down.
pub fn gpu_ms(ms: u64, milli: u64) -> u64 {
    u64::try_from(u128::from(ms) * u128::from(milli) / u128::from(MILLI_PER_GPU)).unwrap_or(u64::MAX)
}

/// Whose jobs may share a GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum GpuSharing {
    #[default]
    Anyone,
    SameUser,
    Off,
}

impl GpuSharing {
    pub const ALL: [Self; 3] = [Self::Anyone, Self::SameUser, Self::Off];

    pub fn name(self) -> &'static str {
        match self {
            Self::Anyone => "anyone",
            Self::SameUser => "same-user",
            Self::Off => "off",
        }
    }
}

/// How much of one GPU a job requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ShareSize {
    /// 1 to 999 thousandths.
    Milli(u16),
    /// GPU memory, rounded up to thousandths of the chosen GPU.
    MemMib(u32),
}

/// As a command-line option.
impl fmt::Display for ShareSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Milli(milli) => write!(f, "--gpus {}", crate::text::gpus(milli.into())),
            Self::MemMib(mib) => write!(f, "--gpu-mem {mib}MiB"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShareRequest {
    pub size: ShareSize,
    /// Maintained by `apply`, so that whether a job fits depends only on its shape and the node.
    pub(crate) neighbours: Neighbours,
}

impl ShareRequest {
    pub fn new(size: ShareSize) -> Self {
        Self { size, neighbours: Neighbours::Anyone }
    }
}

/// [`GpuSharing`] as it applies to one job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Neighbours {
    Anyone,
    User(UserId),
    /// Sharing was turned off after the submission: the job gets all of a GPU.
    Nobody,
}

/// A fraction of one GPU: a grant, or the remainder of a shared GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct GpuShare {
    pub milli: u16,
    /// Set if the GPU is restricted to this user's jobs. Only shares with equal values are put on one GPU.
    pub user: Option<UserId>,
}

impl GpuShare {
    /// `milli` of an entire GPU.
    pub const FULL: u16 = MILLI_PER_GPU as u16;

    /// What is left of this remainder after `share`; `None` if that does not fit.
    pub fn checked_sub(self, share: Self) -> Option<Self> {
        let milli = self.milli.checked_sub(share.milli).filter(|_| self.user == share.user)?;
        Some(Self { milli, ..self })
    }

    /// The thousandths that a part holds of each of its GPUs.
    pub fn milli_or_full(share: Option<Self>) -> u32 {
        share.map_or(MILLI_PER_GPU, |share| share.milli.into())
    }
}
