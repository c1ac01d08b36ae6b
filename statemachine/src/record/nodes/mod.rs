//! Records of nodes and their devices, and the ways to select and reserve them.

pub(super) mod device;
pub(super) mod gpu_share;
pub(super) mod history;
pub(super) mod node;
pub(super) mod partition;
pub(super) mod reservation;
pub(crate) mod selector;
pub(crate) mod topology;
