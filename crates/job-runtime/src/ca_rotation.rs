//! How a running job finds the cluster's CA after a rotation.

use std::fs;
use std::path::Path;

use trust::Ca;

/// The cluster's CA, and those before it.
pub const CAS: &str = "cas";

/// The present CA of the cluster that had this one when a job began. `attempt`: the directory of the job's attempt.
pub fn read_current_ca(attempt: &Path, named: Ca) -> Ca {
    let text = attempt.parent().and_then(|root| fs::read_to_string(root.join(CAS)).ok()).unwrap_or_default();
    let mut cas = text.split_whitespace().filter_map(|ca| ca.parse().ok());
    cas.next().filter(|_| cas.any(|former: Ca| former == named)).unwrap_or(named)
}
