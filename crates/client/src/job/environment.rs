//! What a job gets of the user's environment.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use job_runtime::node_defaults::NodeDefaults;
use job_runtime::variables::is_job_default;
use proto::PATH_IN_HOME;
use proto::filter::is_like;

use crate::exit::Failure;
use crate::settings::{self, Key};
use crate::values::pairs;

/// Directories that the agent puts before PATH, if the node has them.
const PATH_PREPEND: &str = "ARES_PATH_PREPEND";
/// Stands for the node's PATH in [`PATH_IN_HOME`].
const SYSTEM_DIR: &str = "/usr/bin";
/// Variables that hold the root of an activated environment.
pub const VIRTUAL_ENV_ROOTS: [&str; 2] = ["VIRTUAL_ENV", "CONDA_PREFIX"];
/// The environment's name, set together with CONDA_PREFIX.
const CONDA_NAME: &str = "CONDA_DEFAULT_ENV";
/// Variables of the login, the machine or the shell, which would be wrong on another machine.
pub const HOST_VARIABLES: [&str; 12] =
    ["HOME", "USER", "LOGNAME", "SHELL", "PWD", "OLDPWD", "SHLVL", "_", "HOSTNAME", "TMPDIR", "TERM", "SSH_AUTH_SOCK"];

/// The part of the user's environment that a job gets: `none`, `all`, or names and patterns plus the activated environment.
#[derive(Debug, PartialEq, Eq)]
pub struct Export {
    all: bool,
    activated: bool,
    names: Vec<String>,
}

impl Export {
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let mut export = Self { all: false, activated: true, names: Vec::new() };
        for word in text.split(',').map(str::trim).filter(|word| !word.is_empty()) {
            match word.to_ascii_lowercase().as_str() {
                "none" => export.activated = false,
                "all" => export.all = true,
                _ if word.contains('=') => {
                    return Err(Failure::usage(format!("--export {word:?} is not a variable name"))
                        .advise(format!("to set a variable, use --env {word}")));
                }
                _ => export.names.push(word.to_owned()),
            }
        }
        Ok(export)
    }

    /// The exported variables. A named variable that is not set is left out, or refused if `strict`.
    fn select(&self, own: &BTreeMap<String, String>, strict: bool) -> Result<HashMap<String, String>, Failure> {
        let mut env = HashMap::new();
        // Defaults for frameworks belong to the job that this command runs in.
        let is_outer =
            |name: &str| own.contains_key("ARES_JOB_ID") && is_job_default(name, own.contains_key("ARES_GPU_SHARE"));
        let is_portable = |name: &str| !HOST_VARIABLES.contains(&name) && !name.starts_with("ARES_") && !is_outer(name);
        let matches = |name: &str| self.all || self.names.iter().any(|pattern| is_like(name, pattern));
        let selected = own.iter().filter(|(name, _)| is_portable(name) && matches(name));
        let selected = selected.filter(|(name, value)| !NodeDefaults::current().provides(name, value));
        env.extend(selected.map(|(name, value)| (name.clone(), value.clone())));
        if self.activated && !self.all {
            env.extend(activated(own));
        }
        for name in self.names.iter().filter(|name| !name.contains('*')) {
            match own.get(name) {
                Some(value) => drop(env.insert(name.clone(), value.clone())),
                None if strict => {
                    return Err(Failure::usage(format!("--export {name}: your environment has no such variable"))
                        .advise(format!("omit it, or use --env {name}=VALUE")));
                }
                None => {}
            }
        }
        Ok(env)
    }
}

/// Whether a variable comes along with an activated environment.
pub fn is_activated(name: &str) -> bool {
    VIRTUAL_ENV_ROOTS.contains(&name) || [PATH_PREPEND, PATH_IN_HOME, CONDA_NAME].contains(&name)
}

/// Where a job finds its programs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// On the node, which may share this machine's files.
    Node,
    /// On the node, with uploaded code. An editable install in an activated environment would import the original.
    Upload,
    Image,
}

/// The variables that a job gets by `--export`, else by the user's settings. The project's list is added, except after
/// `--export none`.
pub fn exported(option: Option<&str>, project: &str, origin: Origin) -> Result<HashMap<String, String>, Failure> {
    let own = own_variables();
    let list = match option {
        Some(list) => {
            let export = Export::parse(list)?;
            let env = export.select(&own, true)?;
            if !export.activated {
                return Ok(env);
            }
            list.to_owned()
        }
        None if !Export::parse(project)?.activated => "none".to_owned(),
        None => settings::chosen(Key::Export)?.unwrap_or_default(),
    };
    let mut export = Export::parse(&format!("{list},{project}"))?;
    let gets_own_tools = export.activated && origin != Origin::Image;
    if option.is_none() && origin != Origin::Node {
        // A saved `all` would bring this machine's PATH and activated environment along.
        export = Export { all: Export::parse(project)?.all, activated: false, names: export.names };
    }
    let mut env = export.select(&own, false)?;
    if gets_own_tools {
        env.extend(path_in_home(&own).map(|dirs| (PATH_IN_HOME.to_owned(), dirs)));
    }
    Ok(env)
}

/// The entries of PATH below the user's home, such as `.local/bin`, except those of an activated environment. They are
/// relative, since the home on a node may have another path than on a laptop.
fn path_in_home(own: &BTreeMap<String, String>) -> Option<String> {
    let home = own.get("HOME").filter(|home| home.len() > 1)?;
    let roots: Vec<&String> = VIRTUAL_ENV_ROOTS.iter().filter_map(|name| own.get(*name)).collect();
    let mut dirs = Vec::new();
    let mut node_position = None;
    for dir in own.get("PATH")?.split(':').map(Path::new) {
        if roots.iter().any(|root| root.len() > 1 && dir.starts_with(root)) {
            continue;
        }
        match dir.strip_prefix(home).map(Path::to_str) {
            Ok(Some(relative)) if !relative.is_empty() && !dirs.contains(&relative) => dirs.push(relative),
            // What precedes this machine's Python also precedes the node's.
            Err(_) if dir == Path::new(SYSTEM_DIR) || dir.join("python3").exists() => {
                node_position.get_or_insert(dirs.len());
            }
            _ => {}
        }
    }
    if dirs.is_empty() {
        return None;
    }
    dirs.insert(node_position.unwrap_or(dirs.len()), SYSTEM_DIR);
    Some(dirs.join(":"))
}

fn own_variables() -> BTreeMap<String, String> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// For a job with an upload, if a Python environment is active here and the job would find another `python3`.
pub(super) fn dropped_environment_warning(body: &proto::v1::Body) -> Option<String> {
    let active = activated(&own_variables());
    let name = VIRTUAL_ENV_ROOTS.into_iter().find(|name| active.contains_key(*name))?;
    let chooses_python = body.argv.first().is_some_and(|program| program == "uv" || program.starts_with('/'));
    (!chooses_python && !body.env.contains_key(name) && !body.env.contains_key("PATH")).then(|| {
        format!(
            "An upload does not use your active Python environment. Start the command with uv run or, if the nodes \
             see the environment, add --export {name}."
        )
    })
}

/// Libraries read these variables, so no check of the job's scripts finds them missing.
pub(super) fn unexported_warning(env: &HashMap<String, String>) -> Option<String> {
    let is_missing = |name: &&str| !env.contains_key(*name) && std::env::var_os(name).is_some_and(|it| !it.is_empty());
    let names: Vec<&str> = ["HF_HOME", "HF_TOKEN", "WANDB_API_KEY"].into_iter().filter(is_missing).collect();
    (!names.is_empty()).then(|| {
        format!("The job will not get your {}. Run ares init, or add --export {}.", names.join(", "), names.join(","))
    })
}

/// The variables of `--env`: NAME=VALUE, or NAME alone for the user's own.
pub fn parse_env_flags(env: &[String]) -> Result<HashMap<String, String>, Failure> {
    pairs("--env", env, |name| {
        std::env::var(name).map_err(|_| {
            let failure = Failure::usage(format!("--env {name}: your environment has no such variable"));
            match name.contains(['.', '/']) {
                // In other schedulers -e names the file for stderr.
                true => failure.advise(
                    "to send a job's stderr to a file, use submit --stderr; by default ares logs JOB prints it",
                ),
                false => failure.advise(format!("use --env {name}=VALUE")),
            }
        })
    })
}

/// The variables of activated environments, which are those with programs in PATH.
fn activated(own: &BTreeMap<String, String>) -> HashMap<String, String> {
    let mut env = HashMap::new();
    let mut first = Vec::new();
    for dir in own.get("PATH").map(String::as_str).unwrap_or_default().split(':') {
        let root = VIRTUAL_ENV_ROOTS.iter().find_map(|name| {
            let root = own.get(*name).filter(|root| root.len() > 1 && Path::new(root).is_absolute())?;
            (dir != root && Path::new(dir).starts_with(root)).then_some((*name, root))
        });
        if let Some((name, root)) = root {
            env.insert(name.to_owned(), root.clone());
            first.push(dir);
        }
    }
    if env.contains_key("CONDA_PREFIX")
        && let Some(name) = own.get(CONDA_NAME)
    {
        env.insert(CONDA_NAME.to_owned(), name.clone());
    }
    if !first.is_empty() {
        env.insert(PATH_PREPEND.to_owned(), first.join(":"));
    }
    env
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn exported(text: &str, own: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let export = Export::parse(text).map_err(|failure| failure.message).unwrap();
        export.select(own, true).map_err(|failure| failure.message).unwrap().into_iter().collect()
    }

    #[test]
    fn an_active_virtualenv_is_exported_by_default_but_secrets_are_not() {
        let venv = own(&[("VIRTUAL_ENV", "/w/venv"), ("PATH", "/w/venv/bin:/usr/bin:/w/venvs"), ("TOKEN", "secret")]);
        let travels = own(&[("VIRTUAL_ENV", "/w/venv"), ("ARES_PATH_PREPEND", "/w/venv/bin")]);
        assert_eq!(exported("", &venv), travels);
        assert_eq!(exported("none", &venv), own(&[]));
        assert_eq!(exported("NONE,TOKEN", &venv), own(&[("TOKEN", "secret")]));
        assert_eq!(exported("TOKEN", &venv).len(), 3);
        let conda =
            own(&[("CONDA_PREFIX", "/c/envs/t"), ("CONDA_DEFAULT_ENV", "t"), ("PATH", "/c/envs/t/bin:/c/condabin")]);
        assert_eq!(exported("", &conda)["CONDA_DEFAULT_ENV"], "t");
        assert_eq!(exported("", &conda)["ARES_PATH_PREPEND"], "/c/envs/t/bin");
        assert_eq!(exported("", &own(&[("VIRTUAL_ENV", "/w/venv"), ("PATH", "/usr/bin")])), own(&[]), "left again");
    }

    #[test]
    fn the_path_entries_in_the_home_travel_without_the_activated_environment() {
        let path = "/h/ann/p/.venv/bin:/h/ann/.local/bin:/usr/bin:/h/anna/bin:/h/ann:/h/ann/bin:/h/ann/.local/bin";
        let laptop = own(&[("HOME", "/h/ann"), ("VIRTUAL_ENV", "/h/ann/p/.venv"), ("PATH", path)]);
        assert_eq!(path_in_home(&laptop).as_deref(), Some(".local/bin:/usr/bin:bin"));
        assert_eq!(path_in_home(&own(&[("HOME", "/"), ("PATH", "/usr/bin")])), None);
    }

    #[test]
    fn export_all_omits_host_specific_variables() {
        let mine = own(&[("HOME", "/h"), ("ARES_JOIN_TOKEN", "t"), ("A", "1"), ("PATH", "/x")]);
        assert_eq!(exported("all", &mine), own(&[("A", "1"), ("PATH", "/x")]));
        assert_eq!(exported("A*,H*,UNSET_*", &mine), own(&[("A", "1")]));
        assert!(Export::parse("A=1").is_err());
        let gone = Export::parse("GONE").unwrap_or_else(|_| unreachable!());
        assert!(gone.select(&mine, true).is_err() && gone.select(&mine, false).is_ok_and(|env| env.is_empty()));
    }
}
