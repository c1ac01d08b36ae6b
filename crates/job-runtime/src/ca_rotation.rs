//! How a running job finds the cluster's CA after a rotation.

use std::fs;
use std::path::Path;

use trust::Ca;

/// The file that lists the cluster's current and former CAs.
pub const CAS: &str = "cas";

/// The current CA of the cluster whose CA was `named` when the job started. `attempt` is the attempt's directory.
pub fn read_current_ca(attempt: &Path, named: Ca) -> Ca {
    let text = attempt.parent().and_then(|root| fs::read_to_string(root.join(CAS)).ok()).unwrap_or_default();
    let mut cas = text.split_whitespace().filter_map(|ca| ca.parse().ok());
    cas.next().filter(|_| cas.any(|former: Ca| former == named)).unwrap_or(named)
}
