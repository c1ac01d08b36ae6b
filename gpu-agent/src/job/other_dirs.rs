//! Keeps a job out of the directories of other jobs. A child gets a copy of its parent's, which takes the parent's place in
//! the child's command.

use std::path::{Component, Path, PathBuf};

use job_runtime::work_mount::{OLD_PATH, RUNS};
use proto::v1;

/// Why the job may not start in its `cwd`. `attempts` is the directory of all attempts.
pub fn cwd_fault(body: &v1::JobBody, attempts: &Path) -> Option<String> {
    let mut cwd = PathBuf::new();
    for component in Path::new(&body.cwd).components() {
        match component {
            Component::ParentDir => _ = cwd.pop(),
            other => cwd.push(other),
        }
    }
    if ![attempts, Path::new(RUNS), Path::new(OLD_PATH)].iter().any(|dir| cwd.starts_with(dir)) {
        return None;
    }
    Some(format!(
        "{} is in another job's own directory, where no other job may run; read its files with --input JOB:PATH, or \
         JOB@now:PATH while it runs",
        body.cwd
    ))
}

/// Whether the text names a path in the directory of the job's parent, of which the job will have a copy.
pub fn names_parents_file(body: &v1::JobBody, text: &str) -> bool {
    body.parent.as_ref().is_some_and(|parent| occurrences(text, &parent.root).next().is_some())
}

/// Replaces the path of the parent's directory by `own_dir`.
pub fn replace_parent_root(body: &mut v1::JobBody, own_dir: &Path) {
    let Some(parent) = &body.parent else { return };
    let own_dir = own_dir.to_string_lossy();
    let mut texts: Vec<&mut String> = vec![&mut body.workdir, &mut body.stall_file];
    texts.extend(&mut body.argv);
    texts.extend(body.env.values_mut());
    texts.extend(body.container_env.values_mut());
    texts.extend(body.mounts.iter_mut().flat_map(|mount| [&mut mount.source, &mut mount.target]));
    if let Some(attached) = &mut body.attached {
        texts.extend([&mut attached.script, &mut attached.items, &mut attached.stdout, &mut attached.stderr]);
    }
    for text in texts {
        *text = replace_path(text, &parent.root, &own_dir);
    }
}

fn replace_path(text: &str, old: &str, new: &str) -> String {
    let mut replaced = String::with_capacity(text.len());
    let mut end = 0;
    for start in occurrences(text, old) {
        replaced.push_str(&text[end..start]);
        replaced.push_str(new);
        end = start + old.len();
    }
    replaced + &text[end..]
}

/// Where the text has this absolute path, or one below it. A name may precede it, as in `-I/path`, unless that name ends
/// another path.
fn occurrences<'a>(text: &'a str, path: &'a str) -> impl Iterator<Item = usize> + 'a {
    let is_in_name = |letter: char| letter.is_alphanumeric() || "._-".contains(letter);
    text.match_indices(path).map(|(start, _)| start).filter(move |&start| {
        let before = &text[..start];
        let is_end_of_other = before.ends_with(is_in_name) && before.trim_end_matches(is_in_name).ends_with('/');
        path.starts_with('/') && !is_end_of_other && !text[start + path.len()..].starts_with(is_in_name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parents_path_is_replaced_only_where_it_is_whole() {
        for text in
            ["/p/work", "--in=/p/work/a", "/p/work/src:/p/work", "cd '/p/work'", "-I/p/work", "file:///p/work/a"]
        {
            assert_eq!(replace_path(text, "/p/work", "/own"), text.replace("/p/work", "/own"));
        }
        for text in ["/p/work2", "/p/work.old", "/host/p/work", "p/work"] {
            assert_eq!(replace_path(text, "/p/work", "/own"), text);
        }
        assert_eq!(replace_path("a b", "", "/own"), "a b");
    }

    #[test]
    fn no_job_starts_in_the_directory_of_an_attempt_or_a_run() {
        let is_refused = |cwd: &str| {
            cwd_fault(&v1::JobBody { cwd: cwd.into(), ..Default::default() }, Path::new("/d/attempts")).is_some()
        };
        for cwd in ["/d/attempts/7/work", "/d/x/../attempts/7", "/var/lib/ares/work/7-a/work/out", "/run/ares/work"] {
            assert!(is_refused(cwd), "{cwd}");
        }
        for cwd in ["", "/d", "/d/attempts2", "/d/attempts/..", "/home/ann/attempts/7/work"] {
            assert!(!is_refused(cwd), "{cwd}");
        }
    }
}
