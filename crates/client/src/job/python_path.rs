//! Python looks for modules next to its script. A submitted script runs from a copy, so it needs PYTHONPATH instead.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::directory;

pub(super) const VARIABLE: &str = "PYTHONPATH";

/// The entry for the directory of `script`, if it is a Python script. `starts_here`: the job starts in the current
/// directory, or with `is_uploaded` in a copy of it.
pub(super) fn entry(script: &Path, text: &str, starts_here: bool, is_uploaded: bool) -> Option<String> {
    text.lines().next().filter(|line| line.contains("python") || script.extension().is_some_and(|it| it == "py"))?;
    let here = directory::current().ok()?;
    let script = here.join(script);
    let dir = script.parent().filter(|_| script.is_file())?;
    // On a node, another user could create a path such as /tmp/project and put modules there.
    let is_public = |dir: &Path| dir.metadata().is_ok_and(|meta| meta.mode() & 0o002 != 0);
    let entry = if !is_uploaded && !dir.ancestors().any(is_public) {
        dir.to_owned()
    } else if is_uploaded || starts_here && !is_public(dir) {
        Path::new(".").join(dir.strip_prefix(&here).ok()?)
    } else {
        return None;
    };
    entry.to_str().filter(|entry| !entry.contains(':')).map(str::to_owned)
}
