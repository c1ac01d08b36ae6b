//! AMD's GPUs in a job: the variables by which ROCm finds them, and the device files.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use job_runtime::rocm::visibility_variables;
use nix::unistd::{Gid, Group};
use rustix::fs::{Access, AtFlags, CWD, accessat};
use rustix::io::Errno;

use crate::ipc::record::{DeniedDevices, User};

/// Major number of /dev/dri.
const DRM_MAJOR: u32 = 226;
/// The name of /dev/kfd in /proc/devices.
pub const KFD: &str = "kfd";
pub const KFD_PATH: &str = "/dev/kfd";

/// Why the job's account (`None` = the agent's) cannot open this device. ROCm would find no GPU, and many programs would
/// then run on the CPU. Call it with that account's credentials.
pub fn access_error(device: &Path, user: Option<&User>) -> Option<String> {
    if accessat(CWD, device, Access::READ_OK | Access::WRITE_OK, AtFlags::EACCESS) != Err(Errno::ACCESS) {
        return None;
    }
    let gid = device.metadata().ok()?.gid();
    let group = Group::from_gid(Gid::from_raw(gid)).ok().flatten().map_or_else(|| gid.to_string(), |group| group.name);
    let account = user.map_or("the agent's account", |user| &user.name);
    Some(format!(
        "{account} cannot open {}, which AMD GPUs need: add the account to the group {group}",
        device.display()
    ))
}

/// `seen`: UUIDs of the GPUs that a rank sees, in its order; `names`: what ROCR calls each.
pub fn variables(names: &BTreeMap<String, String>, seen: &[String]) -> [(&'static str, String); 3] {
    visibility_variables(&seen.iter().filter_map(|uuid| names.get(uuid)).cloned().collect::<Vec<_>>())
}

/// The device files that a job may not open. `kfd`: the major number of /dev/kfd, which all jobs with GPUs need; `all` and
/// `own`: the numbers of the node's GPUs and of the job's in /dev/dri.
pub fn denied_devices(kfd: Option<u32>, all: Vec<u32>, own: Vec<u32>) -> Vec<DeniedDevices> {
    let kfd = kfd.filter(|_| own.is_empty()).map(|major| DeniedDevices::all_except(major, Vec::new(), Vec::new()));
    [DeniedDevices::only(DRM_MAJOR, all, own)].into_iter().chain(kfd).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_device_access_error_names_the_account_that_lacks_permission() {
        let device = tempfile::NamedTempFile::new_in("/tmp").unwrap();
        let user = User {
            name: "ann".into(),
            uid: 65_534,
            gid: 65_534,
            groups: Vec::new(),
            home: "/".into(),
            shell: "/".into(),
        };
        let error = |mode| {
            device.as_file().set_permissions(PermissionsExt::from_mode(mode)).unwrap();
            crate::testing::in_thread_of(user.uid, || access_error(device.path(), Some(&user)))
        };
        assert_eq!(error(0o666), None);
        assert!(error(0o060).is_some_and(|error| error.starts_with("ann cannot open") && error.contains("group")));
    }

    #[test]
    fn a_job_may_open_only_its_own_amd_device_files() {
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
