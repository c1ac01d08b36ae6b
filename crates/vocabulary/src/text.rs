//! Text that both servers and clients print.

/// The two largest units: `16 h 51 min`, `90 s`. `apply` stores this format, so it must not change.
pub fn span(ms: u64) -> String {
    let seconds = ms / 1_000;
    let two = |large: u64, a: &str, small: u64, b: &str| match small {
        0 => format!("{large} {a}"),
        _ => format!("{large} {a} {small} {b}"),
    };
    match seconds {
        0 if ms > 0 => format!("{ms} ms"),
        0..120 => format!("{seconds} s"),
        120..3_600 => two(seconds / 60, "min", seconds % 60, "s"),
        3_600..172_800 => two(seconds / 3_600, "h", seconds % 3_600 / 60, "min"),
        _ => two(seconds / 86_400, "d", seconds % 86_400 / 3_600, "h"),
    }
}

/// `512 MiB`, `79.6 GiB`, `1536 GiB`.
pub fn memory(mib: impl Into<u64>) -> String {
    rounded_memory(mib.into(), f64::round)
}

/// Rounds up, so that a request never prints like a smaller [`memory_available`].
pub fn memory_needed(mib: impl Into<u64>) -> String {
    rounded_memory(mib.into(), f64::ceil)
}

/// Rounds down, so that a request for the printed amount fits.
pub fn memory_available(mib: impl Into<u64>) -> String {
    rounded_memory(mib.into(), f64::floor)
}

fn rounded_memory(mib: u64, round: fn(f64) -> f64) -> String {
    match mib {
        ..1_024 => format!("{mib} MiB"),
        _ => format!("{} GiB", round(mib as f64 * 10.0 / 1_024.0) / 10.0),
    }
}

/// How to return faulty GPUs to service.
pub fn gpu_repair_advice(node: &str) -> String {
    format!("reboot the node, or run ares node resume {node} --gpus once the GPUs are repaired")
}

/// `1,234,567`.
pub fn grouped(value: u64) -> String {
    let digits = value.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounding_never_hides_a_memory_shortfall() {
        assert_eq!([1_023u64, 81_559, 1_572_864].map(memory), ["1023 MiB", "79.6 GiB", "1536 GiB"]);
        for mib in 0..4_096u64 {
            assert_ne!(memory_needed(mib + 1), memory_available(mib));
        }
    }
}
