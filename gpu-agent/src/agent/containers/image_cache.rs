//! Tracks the images that this agent pulled, and evicts them by age and total size. Other images are never removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use job_runtime::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};

const FILE: &str = "images";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Image {
    /// By the wall clock.
    used_ms: u64,
    bytes: u64,
}

pub struct ImageCache {
    file: PathBuf,
    known: BTreeMap<String, Image>,
}

/// How long an image stays after its last use, and how much room all may take.
#[derive(Clone, Copy, Debug)]
pub struct CacheLimits {
    pub keep: Duration,
    /// `None` = as much as the disk has.
    pub bytes: Option<u64>,
}

impl ImageCache {
    /// `dir` holds the image list. If the list is unreadable, its images are never evicted.
    pub fn open(dir: &Path) -> Self {
        let file = dir.join(FILE);
        let known = fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default();
        Self { file, known }
    }

    /// Records an image that this agent pulls, which makes it eligible for eviction.
    pub fn fetched(&mut self, image: &str, bytes: u64, now_ms: u64) {
        self.known.insert(image.to_owned(), Image { used_ms: now_ms, bytes });
        self.save();
    }

    /// Whether this agent pulled the image.
    pub fn has(&self, image: &str) -> bool {
        self.known.contains_key(image)
    }

    pub fn used(&mut self, image: &str, now_ms: u64) {
        if let Some(known) = self.known.get_mut(image) {
            known.used_ms = now_ms;
            self.save();
        }
    }

    pub fn removed(&mut self, image: &str) {
        self.known.remove(image);
        self.save();
    }

    /// The images to evict, least recently used first. `to_free` is the disk's shortfall in bytes.
    pub fn to_evict(&self, bounds: CacheLimits, to_free: u64, in_use: &BTreeSet<String>, now_ms: u64) -> Vec<String> {
        let total: u64 = self.known.values().map(|image| image.bytes).sum();
        let mut too_much = total.saturating_sub(bounds.bytes.unwrap_or(u64::MAX)).max(to_free);
        let keep_ms = u64::try_from(bounds.keep.as_millis()).unwrap_or(u64::MAX);
        let mut unused: Vec<(&String, &Image)> =
            self.known.iter().filter(|(name, _)| !in_use.contains(*name)).collect();
        unused.sort_by_key(|(_, image)| image.used_ms);
        let goes = |(name, image): (&String, &Image)| {
            let is_excess = too_much > 0 || image.used_ms.saturating_add(keep_ms) < now_ms;
            too_much = too_much.saturating_sub(if is_excess { image.bytes } else { 0 });
            is_excess.then(|| name.clone())
        };
        unused.into_iter().filter_map(goes).collect()
    }

    fn save(&self) {
        let text = serde_json::to_vec(&self.known).unwrap_or_default();
        if let Err(error) = atomic_file::write_private(&self.file, &text, Durability::Unsynced) {
            tracing::warn!(%error, "failed to write the image list; some images may never be evicted");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_evicted_by_age_size_limit_and_disk_pressure() {
        let dir = tempfile::tempdir().unwrap();
        let mut images = ImageCache::open(dir.path());
        for (name, used_ms) in [("a", 1_000), ("b", 2_000), ("c", 3_000), ("d", 4_000)] {
            images.fetched(name, 10, used_ms);
        }
        images.used("b", 5_000);
        images.used("of a user", 5_000);
        let images = ImageCache::open(dir.path());
        let in_use = BTreeSet::from(["a".to_owned()]);
        let excess = |keep_ms, bytes, to_free| {
            let bounds = CacheLimits { keep: Duration::from_millis(keep_ms), bytes };
            images.to_evict(bounds, to_free, &in_use, 6_000).join(" ")
        };
        assert_eq!(excess(9_000, None, 0), "");
        assert_eq!(excess(2_500, None, 0), "c");
        assert_eq!(excess(9_000, Some(25), 0), "c d");
        assert_eq!(excess(9_000, Some(40), 21), "c d b");
    }
}
