//! Overrides libc's `getrandom` and `clock_gettime`, so that a simulating thread gets deterministic time and
//! randomness. No code needs to know that it is simulated, and no source can be missed: hash maps, election timeouts,
//! salts, identities. Other threads get the real functions.

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};
use std::time::Duration;

/// Where simulated time begins: long after a boot, in Unix time in November 2023.
const MONOTONIC_OFFSET: Duration = Duration::from_secs(100_000);
pub const WALL_CLOCK_OFFSET: Duration = Duration::from_secs(1_700_000_000);

thread_local! {
    /// The random generator's state; `None` on a thread that does not simulate.
    static RNG_STATE: Cell<Option<u64>> = const { Cell::new(None) };
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static CLOCK_JUMP_MS: Cell<i64> = const { Cell::new(0) };
}

/// Makes this thread's time and randomness simulated for the rest of its life.
pub fn begin(seed: u64) {
    RNG_STATE.set(Some(seed));
}

/// Simulated time since the beginning.
pub fn set_now(now: Duration) {
    NOW.set(now);
}

/// Sets the offset of the wall clocks.
pub fn set_clock_jump_ms(clock_jump: i64) {
    CLOCK_JUMP_MS.set(clock_jump);
}

/// The next eight bytes, SplitMix64; `None` on a thread that simulates nothing.
fn next() -> Option<u64> {
    let state = RNG_STATE.get()?.wrapping_add(0x9e37_79b9_7f4a_7c15);
    RNG_STATE.set(Some(state));
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    Some(mixed ^ (mixed >> 31))
}

fn now(clock: c_int) -> Option<Duration> {
    RNG_STATE.get()?;
    match clock {
        libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_COARSE => {
            let wall = WALL_CLOCK_OFFSET + NOW.get();
            let clock_jump = Duration::from_millis(CLOCK_JUMP_MS.get().unsigned_abs());
            Some(if CLOCK_JUMP_MS.get() < 0 { wall - clock_jump } else { wall + clock_jump })
        }
        libc::CLOCK_MONOTONIC | libc::CLOCK_MONOTONIC_RAW | libc::CLOCK_MONOTONIC_COARSE | libc::CLOCK_BOOTTIME => {
            Some(MONOTONIC_OFFSET + NOW.get())
        }
        _ => None,
    }
}

/// Overrides the libc function.
///
/// # Safety
/// As for the C library's: `buffer` has `len` bytes that may be written.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, len: usize, flags: c_uint) -> isize {
    if RNG_STATE.get().is_none() {
        // SAFETY: the caller's promise.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as isize;
    }
    // SAFETY: the caller's promise.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer.cast::<u8>(), len) };
    for chunk in bytes.chunks_mut(8) {
        let number = next().unwrap_or_default().to_le_bytes();
        chunk.copy_from_slice(&number[..chunk.len()]);
    }
    len as isize
}

/// Overrides the libc function.
///
/// # Safety
/// As for the C library's: `time` may be written.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut libc::timespec) -> c_int {
    let Some(now) = now(clock) else {
        // SAFETY: the caller's promise.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as c_int;
    };
    let now = libc::timespec { tv_sec: now.as_secs() as i64, tv_nsec: i64::from(now.subsec_nanos()) };
    // SAFETY: the caller's promise.
    unsafe { time.write(now) };
    0
}
