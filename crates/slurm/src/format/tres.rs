//! What was used, as the columns TRESUsageIn... of sacct and sstat tell it.

use super::times::full_span;
use crate::query::job_view::Unit;

/// `None` and 0 = not measured.
pub struct Tres {
    pub cpu_ms: Option<u64>,
    pub mem_mib: u64,
    pub gpu_mem_mib: u64,
    pub gpu_busy_pct: Option<u32>,
}

impl Tres {
    /// `cpu=00:01:05,gres/gpumem=30000M,gres/gpuutil=40,mem=2G`.
    pub fn render(&self, unit: Unit) -> String {
        let size = |name: &str, mib: u64| (mib > 0).then(|| format!("{name}={}", unit.size(mib)));
        let cpu = self.cpu_ms.map(|ms| format!("cpu={}", full_span((ms / 1_000) as i64)));
        let busy = self.gpu_busy_pct.map(|busy| format!("gres/gpuutil={busy}"));
        let all = [cpu, size("gres/gpumem", self.gpu_mem_mib), busy, size("mem", self.mem_mib)];
        all.into_iter().flatten().collect::<Vec<_>>().join(",")
    }
}
