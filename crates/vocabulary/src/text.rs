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

/// How to return faulty GPUs to service.
pub fn gpu_repair_advice(node: &str) -> String {
    format!("reboot the node, or run ares node resume {node} --gpus once the GPUs are repaired")
}
