//! Samples of cores and memory that the planner chooses.

use super::{Golden, samples};
use crate::record::*;
use crate::spec::{HostResources, Shape};

pub(super) fn records(golden: &mut Golden) {
    let shape = |host| Shape { host, ..samples::spec().shape };
    golden.record("shape.host", &[HostResources::UpTo, HostResources::Whole].map(shape));
    let attempt = AttemptRow { cores_and_mem_mib: (223, 1 << 21), ..samples::attempt(VerdictKind::Failed) };
    golden.record("attempt.cores_and_mem_mib", &attempt);
}
