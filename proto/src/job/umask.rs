//! The submitter's umask. It travels in one of the job's variables, in octal, so replicas of every release store it. The
//! shim removes the variable and applies its value.

use std::collections::HashMap;

pub const VARIABLE: &str = "ARES_UMASK";

/// `None` unless the value is an octal number up to 0777.
pub fn parse(value: &str) -> Option<u32> {
    u32::from_str_radix(value, 8).ok().filter(|mask| *mask <= 0o777)
}

/// Adds this process's umask to the variables of a job or step, unless they name one.
pub fn export(env: &mut HashMap<String, String>) {
    // umask(2) can't read the mask without changing it for all threads.
    let status = std::fs::read("/proc/self/status").unwrap_or_default();
    if let Some(mask) = String::from_utf8_lossy(&status).lines().find_map(|line| line.strip_prefix("Umask:")) {
        env.entry(VARIABLE.to_owned()).or_insert_with(|| mask.trim().to_owned());
    }
}
