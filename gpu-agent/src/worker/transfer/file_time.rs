//! A file's times come from a clock that ticks, so a second write within one tick leaves them as they were.

use std::time::Duration;

use crate::clock::wall_ms;

/// At least one tick of the kernel's clock.
const KERNEL_TICK_MS: i64 = 20;

/// How long a write may still give a file this time, in seconds and nanoseconds. A time without nanoseconds is taken to be
/// from a file system that stores whole seconds.
fn rest_of_tick((seconds, nanoseconds): (i64, i64)) -> Duration {
    let tick_ms = if nanoseconds == 0 { 1_000 + KERNEL_TICK_MS } else { KERNEL_TICK_MS };
    let end_ms = seconds.saturating_mul(1_000).saturating_add(nanoseconds / 1_000_000 + tick_ms);
    Duration::from_millis(end_ms.saturating_sub(wall_ms().cast_signed()).clamp(0, tick_ms).cast_unsigned())
}

/// Whether any write from now on gives a file another time.
pub(super) fn has_passed(time: (i64, i64)) -> bool {
    rest_of_tick(time).is_zero()
}

/// Called before a job goes on, so that its next writes can be told from the earlier ones.
pub(super) fn wait_until_passed(time: (i64, i64)) {
    std::thread::sleep(rest_of_tick(time));
}
