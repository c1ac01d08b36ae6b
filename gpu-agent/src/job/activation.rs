//! Rebuilds the submitter's PATH, and checks that this node has their Python environment. It runs as the job's user, in
//! the rank's own process or in a preflight check.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use proto::PATH_IN_HOME;

/// Directories to put before PATH: the client found them in the environment that was active at submission.
const PREPEND: &str = "ARES_PATH_PREPEND";
/// Variables that hold the root of an activated environment.
const ROOTS: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];
const CONDA_NAME: &str = "CONDA_DEFAULT_ENV";

/// An activated environment that cannot be used on this node.
#[derive(Debug, PartialEq, Eq)]
pub struct MissingEnvironment {
    pub name: String,
    /// Its link to a Python that this node lacks. `None` if the environment itself is missing.
    dangling_link: Option<PathBuf>,
}

impl MissingEnvironment {
    /// A clause without a full stop.
    pub fn describe(&self, node: &str) -> String {
        match &self.dangling_link {
            None => format!("the environment {} is not on {node}", self.name),
            Some(link) => format!("the interpreter that {} links to is not on {node}", link.display()),
        }
    }

    /// Why the job fails, and how to proceed.
    pub fn refusal(&self, node: &str) -> String {
        format!(
            "{}; install it at the same path there, or take it out of your PATH to use the node's programs \
             (python=\"python3\" for an Executor)",
            self.describe(node)
        )
    }
}

/// Puts the user's own directories and their activated environment into PATH. An environment that is missing is left
/// out. `in_image`: PATH may be an image's, whose environments are not the submitter's.
pub fn activate(env: &mut BTreeMap<String, String>, in_image: bool) -> Result<(), MissingEnvironment> {
    add_home_directories(env);
    let path = env.get("PATH").cloned().unwrap_or_default();
    let Some(first) = env.remove(PREPEND) else {
        // `--export all` and sbatch send the whole PATH.
        return if in_image { Ok(()) } else { check_roots(env, &entries(&path)) };
    };
    let mut dirs = entries(&first);
    if let Err(missing) = check_roots(env, &dirs).and_then(|()| check(&first, &dirs)) {
        env.retain(|name, _| !ROOTS.contains(&name.as_str()) && name != CONDA_NAME);
        return Err(missing);
    }
    dirs.extend(entries(&path));
    env.insert("PATH".to_owned(), dirs.join(":"));
    Ok(())
}

fn entries(path: &str) -> Vec<&str> {
    if path.is_empty() { Vec::new() } else { path.split(':').collect() }
}

/// Checks each environment that has programs among `dirs`. One does not stand in for another.
fn check_roots(env: &BTreeMap<String, String>, dirs: &[&str]) -> Result<(), MissingEnvironment> {
    for root in ROOTS.iter().filter_map(|name| env.get(*name)).filter(|root| root.len() > 1) {
        let own: Vec<&str> = dirs.iter().copied().filter(|dir| Path::new(dir).starts_with(root)).collect();
        check(root, &own)?;
    }
    Ok(())
}

/// One of an environment's directories is enough, since a PATH may name some that never existed.
fn check(name: &str, dirs: &[&str]) -> Result<(), MissingEnvironment> {
    let mut interpreters = dirs.iter().flat_map(|dir| ["python3", "python"].map(|name| Path::new(dir).join(name)));
    // A search of PATH would skip such a link, and find another Python.
    let dangling_link = interpreters.find(|link| link.is_symlink() && !link.exists());
    let is_present = dirs.is_empty() || dirs.iter().any(|dir| Path::new(dir).is_dir());
    if is_present && dangling_link.is_none() {
        return Ok(());
    }
    Err(MissingEnvironment { name: name.to_owned(), dangling_link })
}

/// Keeps the user's order: see [`PATH_IN_HOME`].
fn add_home_directories(env: &mut BTreeMap<String, String>) {
    let Some((listed, home)) = env.remove(PATH_IN_HOME).zip(env.get("HOME").cloned()) else { return };
    let of_node = env.get("PATH").cloned().unwrap_or_default();
    let of_node = entries(&of_node);
    let mut dirs = Vec::new();
    let mut node_position = 0;
    for dir in listed.split(':') {
        if dir.starts_with('/') {
            node_position = dirs.len();
        } else {
            dirs.push(Path::new(&home).join(dir).display().to_string());
        }
    }
    let dirs: Vec<&str> = dirs.iter().map(String::as_str).collect();
    let (before, after) = dirs.split_at(node_position);
    let mut path = before.to_vec();
    path.extend(of_node.iter().filter(|dir| !before.contains(dir)));
    path.extend(after.iter().filter(|dir| !of_node.contains(dir)));
    env.insert("PATH".to_owned(), path.join(":"));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn the_users_own_directories_keep_their_side_of_the_nodes_path() {
        for (listed, expected) in [
            (".local/bin:bin", "/bin:/ann/bin:/ann/.local/bin"),
            (".local/bin:/usr/bin:go", "/ann/.local/bin:/bin:/ann/bin:/ann/go"),
            ("bin:.local/bin:/usr/bin", "/ann/bin:/ann/.local/bin:/bin"),
        ] {
            let mut env = variables(&[("PATH", "/bin:/ann/bin"), ("HOME", "/ann"), (PATH_IN_HOME, listed)]);
            assert_eq!(activate(&mut env, false), Ok(()));
            assert_eq!((env["PATH"].as_str(), env.get(PATH_IN_HOME)), (expected, None));
        }
    }

    #[test]
    fn an_environment_is_missing_however_it_was_sent() {
        let missing =
            |pairs: &[(&str, &str)], in_image| activate(&mut variables(pairs), in_image).err().map(|it| it.name);
        let whole_path = [("VIRTUAL_ENV", "/no/venv"), ("PATH", "/no/venv/bin:/bin")];
        assert_eq!(missing(&whole_path, false).as_deref(), Some("/no/venv"));
        assert_eq!(missing(&whole_path, true), None, "the image's job may create it");
        let stacked = [("VIRTUAL_ENV", "/no/venv"), ("CONDA_PREFIX", "/usr"), (PREPEND, "/no/venv/bin:/usr/bin")];
        assert_eq!(missing(&stacked, false).as_deref(), Some("/no/venv"));
        assert_eq!(missing(&[(PREPEND, "/no/python/bin")], false).as_deref(), Some("/no/python/bin"));
        assert_eq!(missing(&[("VIRTUAL_ENV", "/no/venv"), ("PATH", "/bin")], false), None, "it is not activated");
        assert_eq!(missing(&[("CONDA_PREFIX", "/usr"), (PREPEND, "/usr/no/bin:/usr/bin")], false), None);
    }
}
