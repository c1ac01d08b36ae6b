//! The machine's load average and available memory, which each heartbeat reports.

use proto::v1;

use crate::sys::kernel_text;

/// `None` if the kernel does not report all values.
pub fn read() -> Option<v1::HostLoad> {
    parse(&kernel_text::read("/proc/loadavg").ok()?, &kernel_text::read("/proc/meminfo").ok()?)
}

fn parse(loadavg: &str, meminfo: &str) -> Option<v1::HostLoad> {
    let five_minutes: f64 = loadavg.split_whitespace().nth(1)?.parse().ok()?;
    Some(v1::HostLoad {
        load_centi: (five_minutes * 100.0).round() as u32,
        mem_total_mib: mib(meminfo, "MemTotal:")?,
        mem_available_mib: mib(meminfo, "MemAvailable:")?,
    })
}

fn mib(meminfo: &str, key: &str) -> Option<u64> {
    let value = meminfo.lines().find_map(|line| line.strip_prefix(key))?;
    let kib: u64 = value.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib / 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_load_is_complete_or_absent() {
        let loadavg = "9.10 4.35 1.00 3/512 4711\n";
        let meminfo = "MemTotal:  8388608 kB\nMemFree:  1024 kB\nMemAvailable:  2097152 kB\n";
        let expected = v1::HostLoad { load_centi: 435, mem_total_mib: 8_192, mem_available_mib: 2_048 };
        assert_eq!(parse(loadavg, meminfo), Some(expected));
        assert_eq!((parse("", meminfo), parse(loadavg, "MemTotal: 8388608 kB\n")), (None, None));
    }
}
