//! Gives each PID namespace of a machine its own range of PIDs. Jobs may share /tmp and /dev/shm, where programs such as Open MPI
//! name files by PID, and every new namespace would count from 1.
//!
//! Init of a namespace reserves a slot by binding an abstract Unix socket. So the reservation holds across agent restarts and
//! between the agents of a machine, and the kernel releases it with the namespace. The kernel has no way to confine a
//! namespace to a range: only its start is set, as far from the others as their number allows.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::{fs, io};

use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, socket_with};

use crate::sys::kernel_text;

const LAST_PID: &str = "/proc/sys/kernel/ns_last_pid";
const PID_MAX: &str = "/proc/sys/kernel/pid_max";
/// This and [`SLOTS`] must not change: running shims of other releases use them.
const SOCKET_PREFIX: &str = "ares/pid-range";
const SLOTS: u32 = 1_024;
/// The number of ranges until all are taken. Then they are halved, again and again.
const INITIAL_RANGES: u32 = 16;

/// Holds a slot until it is dropped.
pub struct Reservation {
    slot: u32,
    _socket: OwnedFd,
}

/// False if the kernel lacks CONFIG_CHECKPOINT_RESTORE.
pub fn is_supported() -> bool {
    Path::new(LAST_PID).exists()
}

/// Call it in init of a new namespace, before its first fork. `host_pid`, init's PID outside, varies the choice, so that
/// successive jobs differ as well. The job runs even if this fails.
pub fn assign(host_pid: i32) -> Option<Reservation> {
    let seed = host_pid.unsigned_abs();
    let reservation = reserve(SOCKET_PREFIX, seed);
    // Any local user can bind the names, which must not give all jobs the same PIDs.
    let slot = reservation.as_ref().map_or(seed % SLOTS, |reservation| reservation.slot);
    start_at(slot, seed).ok().and(reservation)
}

fn start_at(slot: u32, seed: u32) -> io::Result<()> {
    let pid_max = kernel_text::read(PID_MAX)?.trim().parse().map_err(io::Error::other)?;
    fs::write(LAST_PID, range_start(slot, seed, pid_max).to_string())
}

fn reserve(prefix: &str, seed: u32) -> Option<Reservation> {
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, SocketFlags::CLOEXEC, None).ok()?;
    let slot = candidates(seed).find(|slot| {
        let name = SocketAddrUnix::new_abstract_name(format!("{prefix}/{slot}").as_bytes());
        name.and_then(|name| bind(&socket, &name)).is_ok()
    })?;
    Some(Reservation { slot, _socket: socket })
}

/// All slots. In bit-reversed order each one halves one of the largest gaps between those before it.
fn candidates(seed: u32) -> impl Iterator<Item = u32> {
    (0..SLOTS).map(move |index| (index ^ (seed % INITIAL_RANGES)).reverse_bits() >> (u32::BITS - SLOTS.ilog2()))
}

/// A PID in the first half of the slot. The lowest PIDs are left to jobs of older shims, and to those that wrapped around.
fn range_start(slot: u32, seed: u32, pid_max: u64) -> u64 {
    let lowest = pid_max / 32;
    let (span, slots) = (pid_max - lowest, u64::from(SLOTS));
    let offset = u64::from(seed / INITIAL_RANGES) % (span / slots / 2).max(1);
    lowest + span * u64::from(slot) / slots + offset
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn concurrent_jobs_share_even_a_small_pid_max_evenly() {
        for (pid_max, jobs, least) in
            [(4_194_304, 16, 250_000), (32_768, 16, 1_900), (32_768, 128, 230), (4_096, 16, 240), (301, 16, 18)]
        {
            let prefix = format!("ares-test/{}", uuid::Uuid::now_v7());
            let held: Vec<_> = (0..jobs).map(|job| job * job * 7).map(|seed| (reserve(&prefix, seed), seed)).collect();
            let starts = held.iter().map(|(held, seed)| range_start(held.as_ref().unwrap().slot, *seed, pid_max));
            let mut bounds: Vec<u64> = starts.collect();
            bounds.sort_unstable();
            bounds.push(pid_max);
            assert!(bounds.windows(2).all(|pair| pair[0] + least <= pair[1]), "{jobs} jobs: {bounds:?}");
        }
    }

    #[test]
    fn every_pid_range_slot_is_a_candidate() {
        assert!(candidates(12_345).collect::<BTreeSet<_>>().into_iter().eq(0..SLOTS));
    }

    #[test]
    fn successive_jobs_start_at_different_pids() {
        let start = |seed| range_start(candidates(seed).next().unwrap(), seed, 4_194_304);
        assert_eq!((300..30_300).map(start).collect::<BTreeSet<_>>().len(), 30_000);
    }
}
