//! The paths of `ares rm`. `apply` uses these rules, so changing them requires a new feature level.

use std::path::Path;

/// The path that stands for all of a job's files.
pub const EVERYTHING: &str = ".";

pub fn is_everything(removed: &[String]) -> bool {
    removed.iter().any(|path| path == EVERYTHING)
}

/// Whether `path` is one of the removed paths, or lies below one.
pub fn is_removed(removed: &[String], path: impl AsRef<Path>) -> bool {
    is_everything(removed) || removed.iter().any(|root| path.as_ref().starts_with(root))
}

/// Drops `./` and repeated or final slashes. What is empty, absolute or has `..` stays so, and is refused later.
pub fn normalized(path: &str) -> String {
    if path.is_empty() || path.starts_with('/') {
        return path.to_owned();
    }
    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    if names.is_empty() { EVERYTHING.to_owned() } else { names.join("/") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_path_covers_whole_names_only() {
        let removed = ["out/step-6".to_owned()];
        let paths = ["out/step-6", "out/step-6/model", "out/step-60", "out", ".", ""];
        assert_eq!(paths.map(|path| is_removed(&removed, path)), [true, true, false, false, false, false]);
    }

    #[test]
    fn an_empty_or_absolute_path_never_becomes_everything() {
        assert_eq!(["", "/", "./", "./a//b/", "a/.."].map(normalized), ["", "/", ".", "a/b", "a/.."]);
    }
}
