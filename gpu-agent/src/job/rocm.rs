//! AMD's GPUs in a job: the variables by which ROCm finds them, and the device files.

use std::collections::BTreeMap;

use job_runtime::rocm::visibility_variables;

use crate::ipc::record::DeniedDevices;

/// Major number of /dev/dri.
const DRM_MAJOR: u32 = 226;
/// The name of /dev/kfd in /proc/devices.
pub const KFD: &str = "kfd";

/// `seen`: UUIDs of the GPUs that a rank sees, in its order; `names`: what ROCR calls each.
pub fn variables(names: &BTreeMap<String, String>, seen: &[String]) -> [(&'static str, String); 3] {
    visibility_variables(&seen.iter().filter_map(|uuid| names.get(uuid)).cloned().collect::<Vec<_>>())
}

/// The device files that a job may not open. `kfd`: the major number of /dev/kfd, which all jobs with GPUs need; `all` and
/// `own`: the numbers of the machine's GPUs and of the job's in /dev/dri.
pub fn denied_devices(kfd: Option<u32>, all: Vec<u32>, own: Vec<u32>) -> Vec<DeniedDevices> {
    let kfd = kfd.filter(|_| own.is_empty()).map(|major| DeniedDevices::all_except(major, Vec::new(), Vec::new()));
    [DeniedDevices::only(DRM_MAJOR, all, own)].into_iter().chain(kfd).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_opens_the_files_of_its_own_gpus_alone() {
        let all = vec![128, 129];
        assert_eq!(
            denied_devices(Some(511), all.clone(), vec![129]),
            [DeniedDevices::only(DRM_MAJOR, all.clone(), vec![129])]
        );
        let none = [
            DeniedDevices::only(DRM_MAJOR, all.clone(), Vec::new()),
            DeniedDevices::all_except(511, Vec::new(), Vec::new()),
        ];
        assert_eq!(denied_devices(Some(511), all, Vec::new()), none);
    }
}
