//! The variables that depend on a job's upload.

use std::collections::BTreeMap;
use std::path::{Component, Path};

use job_runtime::variables::{SEARCH_PATHS, START_DIR_PREFIX};
use proto::v1;

/// `work_dir` holds the attempt's copy of the archive.
pub fn apply(env: &mut BTreeMap<String, String>, upload: &v1::Upload, work_dir: &Path) {
    if !upload.git_commit.is_empty() {
        env.insert("ARES_GIT_COMMIT".to_owned(), upload.git_commit.clone());
    }
    let resolve = |entry: &str| {
        let Some(relative) = entry.strip_prefix(START_DIR_PREFIX) else { return entry.to_owned() };
        let mut path = work_dir.to_owned();
        for part in Path::new(&upload.directory).components().chain(Path::new(relative).components()) {
            match part {
                Component::Normal(name) => path.push(name),
                Component::ParentDir => _ = path.pop(),
                _ => {}
            }
        }
        path.display().to_string()
    };
    for name in SEARCH_PATHS {
        if let Some(value) = env.get_mut(name) {
            *value = value.split(':').map(resolve).collect::<Vec<_>>().join(":");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_upload_relative_entries_of_search_paths_are_made_absolute() {
        let value = "././../src:./lib::/opt:././.";
        let mut env = BTreeMap::from(["PYTHONPATH", "OTHER"].map(|name| (name.to_owned(), value.to_owned())));
        apply(&mut env, &v1::Upload { directory: "examples".into(), ..Default::default() }, Path::new("/job"));
        assert_eq!(env.into_values().collect::<Vec<_>>(), [value, "/job/src:./lib::/opt:/job/examples"]);
    }
}
