//! Finds the first requirement of a job that this node does not meet, with the calling thread's credentials. What would
//! be missing on every node is left for the shim to report.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::path::Path;

use job_runtime::script;
use proto::v1;
use rustix::fs::{Access, StatVfsMountFlags, access, fstatvfs};
use serde::{Deserialize, Serialize};

use crate::job::working_dir::is_image_dir;
use crate::job::{activation, attachments, environment, exec_diagnosis, working_dir};

/// Something that a job needs and this node lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnmetRequirement {
    /// As in [`v1::SeekRequest`]; empty = others may have it, and it is not known that they do.
    pub what: String,
    /// A clause without a full stop.
    pub why: String,
}

/// What the cluster calls the directory that a job starts in.
pub fn directory(body: &v1::JobBody) -> String {
    match body.cwd_inode {
        0 => format!("directory {}", body.cwd),
        inode => format!("directory {} (inode {inode})", body.cwd),
    }
}

/// The first unmet requirement. `whose` holds the user and node names for messages. `program_dir` is the last entry of
/// the job's PATH.
pub fn first_unmet(body: &v1::JobBody, whose: (&str, &str), program_dir: &Path) -> Option<UnmetRequirement> {
    let node = whose.1;
    let mounts = || body.mounts.iter().map(|mount| &mount.source).find(|source| fs::metadata(source).is_err());
    let source = || {
        let source = mounts()?;
        Some(UnmetRequirement { what: format!("directory {source}"), why: format!("there is no {source} on {node}") })
    };
    let own = || if body.image.is_empty() { of_path(body, node, program_dir) } else { None };
    of_directory(body, whose).or_else(source).or_else(own)
}

fn of_directory(body: &v1::JobBody, whose: (&str, &str)) -> Option<UnmetRequirement> {
    let cwd = Path::new(&body.cwd);
    // The image may have a directory that the node lacks.
    let is_of_image = !body.image.is_empty() && (body.cwd_inode == 0 || is_image_dir(cwd));
    if body.cwd.is_empty() || is_of_image {
        return None;
    }
    let why = match working_dir::open(cwd, body.cwd_inode, whose) {
        Err(unavailable) => unavailable.why,
        Ok(dir) => match access(cwd, Access::EXEC_OK) {
            Err(error) => working_dir::closed(cwd, whose, error.into()).why,
            // A job that names its directory may only read there.
            Ok(()) if body.cwd_inode != 0 && is_read_only(&dir) => format!("{} is read-only on {}", body.cwd, whose.1),
            Ok(()) => return None,
        },
    };
    Some(UnmetRequirement { what: directory(body), why })
}

fn is_read_only(dir: &File) -> bool {
    fstatvfs(dir).is_ok_and(|at| at.f_flag.contains(StatVfsMountFlags::RDONLY))
}

/// The environment and the program.
fn of_path(body: &v1::JobBody, node: &str, program_dir: &Path) -> Option<UnmetRequirement> {
    let mut env: BTreeMap<String, String> =
        body.env.iter().map(|(name, value)| (name.clone(), value.clone())).collect();
    let path = env.entry("PATH".to_owned());
    let path = path.or_insert_with(|| std::env::var("PATH").unwrap_or_else(|_| environment::PATH.to_owned()));
    crate::job::ares_on_path::append(path, program_dir);
    if let Err(missing) = activation::activate(&mut env, false) {
        return Some(UnmetRequirement { what: format!("environment {}", missing.name), why: missing.describe(node) });
    }
    let program = program(body, OsStr::new(&env["PATH"]))?;
    let place = if program.contains('/') { "" } else { " in PATH" };
    Some(UnmetRequirement {
        why: format!("there is no {program}{place} on {node}"),
        what: format!("program {program}"),
    })
}

/// The job's program or what a script needs to start, if it is not here.
fn program(body: &v1::JobBody, path: &OsStr) -> Option<String> {
    let cwd = Path::new(&body.cwd);
    // This node has the job's directory, so a file that is missing from it is missing on every node.
    let is_below = |file: &Path| body.cwd_inode != 0 && cwd.join(file).starts_with(cwd);
    let line = match attachments::script(body) {
        Some((_, text)) => text.lines().next().map(|line| line.as_bytes().to_vec()),
        None => {
            let program = body.argv.first().filter(|program| !exec_diagnosis::is_no_program(program))?;
            let is_path = program.contains('/');
            if is_path && !program.starts_with('/') && body.cwd.is_empty() {
                return None;
            }
            match exec_diagnosis::find_in(program, path, cwd) {
                Some(found) => script::first_line(&found),
                None if !is_path => return Some(program.clone()),
                None if is_below(Path::new(program)) => return None,
                None => return Some(cwd.join(program).display().to_string()),
            }
        }
    }?;
    let interpreter = exec_diagnosis::interpreter(&line).filter(|_| !script::has_crlf(&line))?;
    if !cwd.join(&interpreter).exists() {
        return (!is_below(&interpreter)).then(|| interpreter.display().to_string());
    }
    exec_diagnosis::started_by_env(&line).filter(|name| exec_diagnosis::find_in(name, path, cwd).is_none())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    fn what(body: &v1::JobBody) -> Option<String> {
        first_unmet(body, ("ann", "gpu1"), Path::new("")).map(|lack| lack.what)
    }

    fn runs(program: &str) -> v1::JobBody {
        v1::JobBody { argv: vec![program.into(), "x".into()], ..Default::default() }
    }

    #[test]
    fn only_node_specific_missing_programs_and_directories_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        for (name, line) in [
            ("env.py", "#!/usr/bin/env -S PYTHONPATH=x no-such-python -u"),
            ("venv.py", "#!/no/venv/bin/python"),
            ("own.py", "#!bin/python"),
            ("dos.py", "#!/no/venv/bin/python\r"),
            ("good.sh", "#!/bin/sh"),
        ] {
            fs::write(dir.path().join(name), format!("{line}\n")).unwrap();
        }
        let cwd = dir.path().display().to_string();
        let cwd_inode = fs::metadata(dir.path()).unwrap().ino();
        let here = |name: &str| what(&v1::JobBody { cwd: cwd.clone(), cwd_inode, ..runs(name) });
        for (name, wanted) in [
            ("sh", None),
            ("cd", None),
            ("X=1", None),
            ("no-such-program", Some("program no-such-program")),
            ("/no/venv/bin/python", Some("program /no/venv/bin/python")),
            ("./env.py", Some("program no-such-python")),
            ("./venv.py", Some("program /no/venv/bin/python")),
            ("./good.sh", None),
            // These are missing, or wrong, on each node with the directory.
            ("./typo.sh", None),
            ("./own.py", None),
            ("./dos.py", None),
        ] {
            assert_eq!(here(name).as_deref(), wanted, "{name}");
        }
        let other = v1::JobBody { cwd: cwd.clone(), cwd_inode: cwd_inode + 1, ..runs("sh") };
        assert_eq!(what(&other), Some(format!("directory {cwd} (inode {})", cwd_inode + 1)));
    }

    #[test]
    fn a_container_job_requires_only_its_mount_sources_on_the_node() {
        let image = |body| v1::JobBody { image: "pytorch".into(), ..body };
        assert_eq!(what(&image(v1::JobBody { cwd: "/workspace/x".into(), ..runs("no-such-program") })), None);
        let mounts = vec![v1::Mount { source: "/no/data".into(), ..Default::default() }];
        let lack = first_unmet(&image(v1::JobBody { mounts, ..runs("sh") }), ("ann", "gpu1"), Path::new("")).unwrap();
        assert_eq!((lack.what.as_str(), lack.why.as_str()), ("directory /no/data", "there is no /no/data on gpu1"));
    }
}
