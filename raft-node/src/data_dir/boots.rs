//! The file `boots`: the boot IDs under which the replica has run, newest first.
//!
//! A node's record keeps its old boot ID until its agent registers again. Fencing needs these to recognise a replica on
//! such a node.

use super::identity::DataDir;

const FILE: &str = "boots";
const MAX_BOOTS: usize = 64;

/// Adds the current boot, and returns all of them; none if the current one is unknown.
pub(crate) fn record(home: &DataDir, current: Option<[u8; 16]>) -> Vec<[u8; 16]> {
    let Some(current) = current else { return Vec::new() };
    let stored = std::fs::read_to_string(home.dir().join(FILE)).unwrap_or_default();
    let earlier =
        stored.lines().filter_map(|digits| hex::FromHex::from_hex(digits).ok()).filter(|boot| *boot != current);
    let boots: Vec<_> = std::iter::once(current).chain(earlier).take(MAX_BOOTS).collect();
    let text: String = boots.iter().map(|boot| hex::encode(boot) + "\n").collect();
    if text != stored
        && let Err(error) = home.replace(FILE, text.as_bytes())
    {
        tracing::warn!(%error, "failed to save the boot ID");
    }
    boots
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_boot_id_is_recorded_once() {
        let dir = tempfile::tempdir().unwrap();
        let home = DataDir::lock(dir.path()).unwrap();
        let recorded = [1, 2, 2].map(|boot| record(&home, Some([boot; 16])));
        assert_eq!(recorded[2], [[2; 16], [1; 16]]);
    }
}
