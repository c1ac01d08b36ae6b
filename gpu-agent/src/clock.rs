//! The one clock of leases on a machine: CLOCK_BOOTTIME in milliseconds, which counts the time that the machine was
//! suspended. Under `ares dev` it is CLOCK_MONOTONIC: the leader sleeps with the machine, so it can't reassign the GPUs
//! meanwhile. Pure steps take `now` as an argument; only the I/O code around them reads the clock.
//!
//! A container can have clocks of its own (a time namespace). Times are always those of the machine: an agent in another
//! container reads what its predecessor and the shims wrote.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use planted::{Bug, planted};
use rustix::time::{ClockId, TimerfdClockId, Timespec, clock_gettime};

static AWAKE: AtomicBool = AtomicBool::new(false);

/// Makes this process count only the time in which the machine is awake, from this call on.
pub fn count_time_awake() {
    AWAKE.store(true, Ordering::Relaxed);
}

fn counts_time_awake() -> bool {
    AWAKE.load(Ordering::Relaxed)
}

/// The clock for timers that end at a time of [`boot_ms`].
pub fn timer_clock() -> TimerfdClockId {
    if counts_time_awake() { TimerfdClockId::Monotonic } else { TimerfdClockId::Boottime }
}

/// The same for sleeps and POSIX timers.
pub fn sleep_clock() -> ClockId {
    if counts_time_awake() { ClockId::Monotonic } else { ClockId::Boottime }
}

/// How far the clocks of this process are ahead of the machine's own, in ms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ClockOffsets {
    monotonic: i64,
    boottime: i64,
}

impl ClockOffsets {
    fn of_process() -> Self {
        static AHEAD: OnceLock<ClockOffsets> = OnceLock::new();
        // Kernels without time namespaces have no such file.
        *AHEAD.get_or_init(|| Self::parse(&std::fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default()))
    }

    /// From lines `CLOCK SECONDS NANOSECONDS`.
    fn parse(offsets: &str) -> Self {
        let of = |clock: &str| {
            let mut words = offsets.lines().find_map(|line| line.strip_prefix(clock))?.split_ascii_whitespace();
            let (seconds, nanos) = (words.next()?.parse::<i64>().ok()?, words.next()?.parse::<i64>().ok()?);
            Some(seconds * 1_000 + nanos / 1_000_000)
        };
        Self { monotonic: of("monotonic").unwrap_or(0), boottime: of("boottime").unwrap_or(0) }
    }
}

/// This process's CLOCK_BOOTTIME offset in ms, which also shifts the process start times in /proc.
pub fn boot_offset_ms() -> i64 {
    ClockOffsets::of_process().boottime
}

/// Converts a [`boot_ms`] time to a timer value in this process's time namespace.
pub fn timespec(at: u64) -> Timespec {
    let ClockOffsets { monotonic, boottime } = ClockOffsets::of_process();
    let ahead = if counts_time_awake() { monotonic } else { boottime };
    // Zero would turn a timer off.
    let at = at.saturating_sub(clock_jump::ms()).saturating_add_signed(ahead).max(1);
    Timespec { tv_sec: (at / 1_000) as i64, tv_nsec: (at % 1_000 * 1_000_000) as i64 }
}

/// Milliseconds since boot, suspended time included unless [`count_time_awake`] was called.
pub fn boot_ms() -> u64 {
    let ahead = ClockOffsets::of_process();
    let ms = |clock| {
        let now = clock_gettime(clock);
        let ahead = if clock == ClockId::Monotonic { ahead.monotonic } else { ahead.boottime };
        (now.tv_sec as u64 * 1_000 + now.tv_nsec as u64 / 1_000_000).saturating_add_signed(-ahead)
    };
    if counts_time_awake() {
        return ms(ClockId::Monotonic);
    }
    deadline_clock(|| ms(ClockId::Boottime) + clock_jump::ms(), || ms(ClockId::Monotonic))
}

/// For tests of a suspended machine: the file that this variable names holds the milliseconds by which CLOCK_BOOTTIME
/// has jumped. The agent, the shims and the ranks inherit the variable; release builds ignore it.
pub const CLOCK_JUMP_FILE: &str = "ARES_TEST_CLOCK_LEAP_FILE";

#[cfg(debug_assertions)]
pub mod clock_jump {
    use std::path::PathBuf;
    use std::sync::OnceLock;

    use rustix::time::Timespec;

    /// How late a sleeping process may notice a jump. A real CLOCK_BOOTTIME timer fires as soon as the machine wakes.
    const NOTICED: Timespec = Timespec { tv_sec: 0, tv_nsec: 2_000_000 };

    fn file() -> Option<&'static PathBuf> {
        static FILE: OnceLock<Option<PathBuf>> = OnceLock::new();
        FILE.get_or_init(|| std::env::var_os(super::CLOCK_JUMP_FILE).map(PathBuf::from)).as_ref()
    }

    pub fn ms() -> u64 {
        if super::counts_time_awake() {
            return 0;
        }
        file().and_then(|path| std::fs::read_to_string(path).ok()?.trim().parse().ok()).unwrap_or(0)
    }

    /// The longest sleep that still notices a jump in time; `None` = no test clock.
    pub fn wake() -> Option<Timespec> {
        file().map(|_| NOTICED)
    }
}

#[cfg(not(debug_assertions))]
pub mod clock_jump {
    use rustix::time::Timespec;

    pub fn ms() -> u64 {
        0
    }

    pub fn wake() -> Option<Timespec> {
        None
    }
}

/// Picks the clock that deadlines are counted by. It must include suspended time, or a lease outlives its end.
pub fn deadline_clock<T>(boot: impl FnOnce() -> T, monotonic: impl FnOnce() -> T) -> T {
    if planted(Bug::MonotonicClock) { monotonic() } else { boot() }
}

/// Milliseconds since 1970; no lease depends on it. It is read through libc, so that libfaketime can shift it.
pub fn wall_ms() -> u64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_namespace_offsets_are_parsed() {
        let offsets = "monotonic           0         0\nboottime       -20000 500000000\n";
        assert_eq!(ClockOffsets::parse(offsets), ClockOffsets { monotonic: 0, boottime: -19_999_500 });
        assert_eq!(ClockOffsets::parse(""), ClockOffsets::default());
    }
}
