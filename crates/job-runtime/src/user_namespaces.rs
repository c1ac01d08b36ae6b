//! The settings by which distributions deny user namespaces to ordinary accounts.

use std::path::Path;

/// A sysctl, the value that blocks namespaces, and the remedy.
const RESTRICTIONS: [(&str, &str, &str); 3] = [
    ("user/max_user_namespaces", "0", "set user.max_user_namespaces=65536"),
    ("kernel/unprivileged_userns_clone", "0", "set kernel.unprivileged_userns_clone=1"),
    (
        "kernel/apparmor_restrict_unprivileged_userns",
        "1",
        "copy /usr/share/ares/apparmor/ares to /etc/apparmor.d and reload apparmor.service, or set \
         kernel.apparmor_restrict_unprivileged_userns=0",
    ),
];

/// What an administrator can do about the restriction in force. `root` contains /proc.
pub fn remedy(root: &Path) -> Option<String> {
    let read = |name: &str| std::fs::read_to_string(root.join("proc/sys").join(name)).unwrap_or_default();
    let (.., remedy) = RESTRICTIONS.iter().find(|(name, blocking, _)| read(name).trim() == *blocking)?;
    Some(format!("{remedy} in /etc/sysctl.d/99-ares.conf and run sudo sysctl --system"))
}
