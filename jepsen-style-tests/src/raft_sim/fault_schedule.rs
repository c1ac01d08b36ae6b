//! Draws a seed's fault schedule before the run. The driver injects the faults.

use serde::{Deserialize, Serialize};

use crate::sim::random::Rng;

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident $word:literal $weight:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
        pub enum Kind {
            $($(#[$doc])* #[serde(rename = $word)] $kind,)*
        }

        impl Kind {
            pub const ALL: &[Kind] = &[$(Kind::$kind),*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Kind::$kind => $word,)*
                }
            }

            /// The relative frequency of this kind, in a seed that enables it.
            fn weight(self) -> u64 {
                match self {
                    $(Kind::$kind => $weight,)*
                }
            }
        }
    };
}

kinds! {
    /// The power of one replica fails: each unsynced sector is kept or lost on its own.
    Cut "power-cut" 4;
    /// The power of all fails at once.
    CutAll "power-cut-of-all" 2;
    /// One replica's process is killed; its writes survive.
    Kill "kill" 3;
    /// One replica is partitioned from all others.
    Isolate "isolate" 3;
    /// The replicas are in two halves.
    Halves "halves" 2;
    /// One replica hears the others, which do not hear it.
    Mute "mute" 2;
    /// One replica is heard by the others, and does not hear them.
    Deaf "deaf" 2;
    /// Two halves, and one replica that sees both.
    Bridge "bridge" 2;
    /// What one replica sends and gets is held back, and comes late and all at once.
    Hold "hold" 2;
    /// Messages are delayed at random, and so reordered.
    Slow "delay-and-reorder" 2;
    /// Links lose what is sent, in bursts.
    Loss "loss" 1;
    /// One disk is slow, or all are.
    SlowDisk "slow-sync" 2;
    /// One disk is full.
    FullDisk "full-disk" 1;
    /// One sync fails: the replica stops, and is started again.
    FailedSync "failing-sync" 2;
    /// A replica's directory is put back to a copy of a moment before.
    OldDisk "old-disk" 1;
    /// A replica loses power, and its image.
    LostImage "lost-image" 1;
    /// A replica loses power, and its snapshots.
    LostSnapshots "lost-snapshots" 1;
    /// A replica loses power, its image and its snapshots.
    LostState "lost-state" 1;
    /// The wall clocks jump by up to an hour, and back.
    ClockJump "clock-leap" 1;
    /// Leadership is handed to another.
    Transfer "transfer" 2;
    /// A replica joins, and becomes a voter.
    Add "add-replica" 2;
    /// A replica is taken out; it runs on for a while.
    Remove "remove-replica" 2;
    /// A snapshot on every replica, and a shorter log.
    Snapshot "snapshot" 2;
    /// All disks are full.
    FullDisks "full-disks" 1;
    /// A replica comes back at another address.
    Move "move" 2;
    /// Only small packets get from the leader and a minority to the others.
    SmallPackets "small-packets" 1;
    /// One disk hangs: nothing becomes durable, and nothing fails.
    StuckDisk "stuck-disk" 1;
    /// A leader is cut off and replaced. Then a replica goes back to a copy from before that vote, and reaches the old leader alone.
    ForgottenVote "forgotten-vote" 1;
}

/// These kinds are drawn separately, so that adding them left each seed's other faults unchanged.
const LATER: [Kind; 5] = [Kind::FullDisks, Kind::Move, Kind::SmallPackets, Kind::StuckDisk, Kind::ForgottenVote];
/// A leader needs some seconds to find out that its large packets get lost.
const LATER_MS: (u64, u64) = (500, 9_000);

/// One fault: begins at `at_ms` of the safety phase, is mended after `for_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    pub at_ms: u64,
    pub for_ms: u64,
    pub kind: Kind,
    /// Strikes the leader, if there is one.
    pub leader: bool,
    /// Otherwise selects the target, modulo the running replicas. Also seeds the fault's other choices.
    pub chance: u64,
}

/// Faults within `busy_ms`, of a random subset of the kinds or of these alone; they may overlap.
pub fn draw(seed: u64, busy_ms: u64, only: &[String]) -> Vec<Fault> {
    let mut rng = Rng::new(seed, 2);
    let share = rng.range(150, 600);
    let drawn = Kind::ALL.iter().copied().filter(|kind| !LATER.contains(kind));
    let mut kinds: Vec<Kind> = drawn.filter(|_| rng.chance(share)).collect();
    if !only.is_empty() {
        kinds = Kind::ALL.iter().copied().filter(|kind| only.iter().any(|name| name == kind.name())).collect();
    } else if kinds.len() < 3 {
        kinds.extend([Kind::Cut, Kind::Isolate, Kind::Transfer]);
    }
    let sum: u64 = kinds.iter().map(|kind| kind.weight()).sum();
    let (gap, longest) = (rng.range(300, 1_500), rng.range(500, 4_000));
    let mut faults = Vec::new();
    let mut at_ms = rng.range(200, 1_500);
    while at_ms < busy_ms {
        let mut drawn = rng.below(sum);
        let kind = *kinds
            .iter()
            .find(|kind| drawn.checked_sub(kind.weight()).map(|left| drawn = left).is_none())
            .unwrap_or(&kinds[0]);
        let for_ms = rng.range(60, longest);
        faults.push(Fault { at_ms, for_ms, kind, leader: rng.chance(500), chance: rng.draw() });
        at_ms += rng.tail(gap);
    }
    let mut rng = Rng::new(seed, 7);
    for kind in LATER.into_iter().filter(|_| only.is_empty()) {
        if rng.chance(200) {
            let (at_ms, for_ms) = (rng.range(200, busy_ms), rng.range(LATER_MS.0, LATER_MS.1));
            faults.push(Fault { at_ms, for_ms, kind, leader: rng.chance(500), chance: rng.draw() });
        }
    }
    faults.sort_by_key(|fault| fault.at_ms);
    faults
}
