//! The job details sent to nodes when the leader looks for one that has the job's prerequisites.

use crate::v1;

/// The variable with the entries of the submitter's PATH below their home, relative to it. An absolute entry marks
/// the place of the node's PATH among them. Without one, they all follow it.
pub const PATH_IN_HOME: &str = "ARES_PATH_IN_HOME";

/// Where the program is searched for.
const SEARCH: [&str; 7] =
    ["PATH", "HOME", "ARES_PATH_PREPEND", PATH_IN_HOME, "VIRTUAL_ENV", "CONDA_PREFIX", "CONDA_DEFAULT_ENV"];

/// The job's user, directories and program, without arguments and other variables, which may be secret.
pub fn sought(body: &v1::JobBody) -> v1::JobBody {
    let env = body.env.iter().filter(|(name, _)| SEARCH.contains(&name.as_str()));
    let script = |attached: &v1::Attached| attached.script.lines().next().unwrap_or_default().to_owned();
    v1::JobBody {
        job_id: body.job_id,
        argv: body.argv.iter().take(1).cloned().collect(),
        env: env.map(|(name, value)| (name.clone(), value.clone())).collect(),
        cwd: body.cwd.clone(),
        cwd_inode: body.cwd_inode,
        user: body.user.clone(),
        image: body.image.clone(),
        mounts: body.mounts.clone(),
        attached: body
            .attached
            .as_ref()
            .map(|attached| v1::Attached { script: script(attached), ..Default::default() }),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prerequisite_query_to_a_node_contains_no_job_secrets() {
        let words = ["train", "--key=secret"].map(str::to_owned).to_vec();
        let env = [("PATH", "/bin"), ("TOKEN", "secret")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let attached = Some(v1::Attached { script: "#!/bin/sh\necho secret\n".into(), ..Default::default() });
        let body = v1::JobBody { argv: words, env: env.into(), cwd: "/w".into(), attached, ..Default::default() };
        let shown = sought(&body);
        assert_eq!((shown.cwd.as_str(), shown.argv.as_slice(), shown.env.len()), ("/w", &["train".to_owned()][..], 1));
        assert_eq!(shown.attached.unwrap().script, "#!/bin/sh");
    }
}
