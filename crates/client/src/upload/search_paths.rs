//! Points the entries of PYTHONPATH and similar variables at the archive. Other variables keep their values, since they
//! may name a place for results on shared storage.

use std::collections::HashMap;
use std::path::Path;

use job_runtime::variables::{SEARCH_PATHS, START_DIR_PREFIX};

use super::listing::Listing;
use super::paths;

/// `start`: the job's working directory within the archive.
pub fn relocate(listing: &Listing, start: &Path, env: &mut HashMap<String, String>) {
    let relocate = |entry: &str| match entry.starts_with('/').then(|| listing.locate(Path::new(entry))).flatten() {
        Some(copy) => format!("{START_DIR_PREFIX}{}", paths::relative(&copy, start).display()),
        None => entry.to_owned(),
    };
    for name in SEARCH_PATHS {
        if let Some(value) = env.get_mut(name) {
            *value = value.split(':').map(relocate).collect::<Vec<_>>().join(":");
        }
    }
}
