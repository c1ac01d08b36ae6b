//! What a job gets of the user's environment.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use job_runtime::node_defaults::NodeDefaults;
use job_runtime::script::first_line;
use job_runtime::variables::{RANK_VARIABLES, is_job_default};
use proto::PATH_IN_HOME;
use proto::filter::is_like;

use super::scripts::Scripts;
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
const HOST_VARIABLES: [&str; 12] =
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

    /// Whether it is `none`, perhaps with names: the job gets nothing that its user has not named.
    pub fn is_none(&self) -> bool {
        !self.activated
    }

    /// The exported variables. A named variable that is not set is left out, or refused if `strict`.
    fn select(&self, own: &BTreeMap<String, String>, strict: bool) -> Result<HashMap<String, String>, Failure> {
        let mut env = HashMap::new();
        let is_portable = |name: &str| {
            !HOST_VARIABLES.contains(&name) && !name.starts_with("ARES_") && !is_of_enclosing_job(name, own)
        };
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

/// The rank and the defaults for frameworks belong to the job that this command runs in.
fn is_of_enclosing_job(name: &str, own: &BTreeMap<String, String>) -> bool {
    if !own.contains_key("ARES_JOB_ID") {
        return false;
    }
    // Ares sets all of them or none, so a few are the user's own.
    let is_in_rank = RANK_VARIABLES.iter().all(|name| own.contains_key(*name));
    is_in_rank && RANK_VARIABLES.contains(&name) || is_job_default(name, own.contains_key("ARES_GPU_SHARE"))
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

/// `--export`, or else the user's setting. The project's list is added, except after `--export none`.
pub fn chosen_export(option: Option<&str>, project: &str) -> Result<Export, Failure> {
    let list = match option {
        Some(list) if Export::parse(list)?.is_none() => return Export::parse(list),
        Some(list) => list.to_owned(),
        None if Export::parse(project)?.is_none() => String::new(),
        None => settings::chosen(Key::Export)?.unwrap_or_default(),
    };
    Export::parse(&format!("{list},{project}"))
}

/// The variables that a job gets by [`chosen_export`].
pub fn exported(option: Option<&str>, project: &str, origin: Origin) -> Result<HashMap<String, String>, Failure> {
    let own = own_variables();
    let asked = Export::parse(option.unwrap_or_default())?;
    // A project lists what its users may have set, but the option names what this user has.
    asked.select(&own, true)?;
    let mut export = chosen_export(option, project)?;
    let gets_own_tools = export.activated && origin != Origin::Image;
    if origin != Origin::Node {
        // A saved `all` would bring this machine's PATH and activated environment along.
        export.all &= asked.all || Export::parse(project)?.all;
        export.activated = false;
    }
    // The environment's root alone would not make the job use its programs.
    let names_environment = VIRTUAL_ENV_ROOTS.iter().any(|root| export.names.iter().any(|name| is_like(root, name)));
    export.activated |= names_environment && origin != Origin::Image;
    let mut env = export.select(&own, false)?;
    if gets_own_tools {
        env.extend(path_in_home(&own).map(|dirs| (PATH_IN_HOME.to_owned(), dirs)));
    }
    Ok(env)
}

/// The user's variables that `--export all` copies.
pub(super) fn portable_variables() -> BTreeMap<String, String> {
    let all = Export { all: true, activated: false, names: Vec::new() };
    all.select(&own_variables(), false).unwrap_or_default().into_iter().collect()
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

/// An upload does not get the active Python environment unasked, since an editable install in it would import the
/// original files. Refuses a job that would therefore run another Python than its user's shell does.
pub(super) fn check_uses_active_environment(body: &proto::v1::Body, scripts: &Scripts) -> Result<(), Failure> {
    let active = activated(&own_variables());
    let Some(root) = VIRTUAL_ENV_ROOTS.into_iter().find(|name| active.contains_key(*name)) else { return Ok(()) };
    let words = scripts.words(body);
    if chooses_environment(&words) || body.env.contains_key(root) || body.env.contains_key("PATH") {
        return Ok(());
    }
    let dirs = active.get(PATH_PREPEND).map_or("", String::as_str);
    let Some(program) = words.iter().find(|word| dirs.split(':').any(|dir| is_python_program(Path::new(dir), word)))
    else {
        return Ok(());
    };
    let copy = if body.parent.is_some() { "a copy of this directory" } else { "an upload" };
    let problem = format!("{copy} does not get your active environment, so the job would run another {program}");
    Err(Failure::usage(problem).advise(format!(
        "start the command with uv run, add --export {root} if the nodes see the environment, or deactivate it to use \
         the nodes' own"
    )))
}

/// Where the user's shell finds the job's Python in a directory such as `/opt/conda/bin`, that counts as an activated
/// environment: a node without it would run another Python. So does one below the home, if the job runs among the user's
/// files. Otherwise the user may be at a laptop, and have another home on the nodes.
pub(super) fn keep_own_python(body: &mut proto::v1::Body, scripts: &Scripts) {
    let words = scripts.words(body);
    if chooses_environment(&words) || body.env.contains_key(PATH_PREPEND) || body.env.contains_key("PATH") {
        return;
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    for word in words {
        if let Some(program) = find_in_path(&word, &path)
            && let Some(dir) = program.parent()
            && !is_usual(dir)
            && !(body.cwd.is_empty() && is_on_path_of_job(dir, &body.env))
            && is_python_program(dir, &word)
        {
            body.env.insert(PATH_PREPEND.to_owned(), dir.display().to_string());
            return;
        }
    }
}

/// The program as the user's own shell finds it.
pub fn find_in_path(program: &str, path: &OsStr) -> Option<PathBuf> {
    if program.contains('/') {
        return None;
    }
    std::env::split_paths(path).map(|dir| dir.join(program)).find(|path| path.is_absolute() && path.is_file())
}

/// Whether a job with these variables looks for programs in this directory of the user's PATH.
pub fn is_on_path_of_job(dir: &Path, env: &HashMap<String, String>) -> bool {
    let home = std::env::home_dir().unwrap_or_default();
    let sent = ["PATH", PATH_PREPEND, PATH_IN_HOME].into_iter().filter_map(|name| env.get(name));
    is_usual(dir) || sent.flat_map(|list| list.split(':')).any(|entry| home.join(entry) == dir)
}

/// Whether every node has this directory in its PATH.
fn is_usual(dir: &Path) -> bool {
    ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(Path::new).contains(&dir)
}

/// Whether a job with these words chooses or makes its own Python environment.
fn chooses_environment(words: &[String]) -> bool {
    const MANAGERS: [&str; 8] = ["uv", "pixi", "poetry", "conda", "micromamba", "module", "venv", "virtualenv"];
    words.iter().any(|word| MANAGERS.contains(&word.as_str()) || word.ends_with("/activate"))
}

/// Whether `dir` has a program of this name that is Python or is written in it.
fn is_python_program(dir: &Path, name: &str) -> bool {
    if name.contains('/') {
        return false;
    }
    let Some(line) = first_line(&dir.join(name)) else { return false };
    name.starts_with("python") || line.starts_with(b"#!") && String::from_utf8_lossy(&line).contains("python")
}

/// Libraries read these variables, so a job may or may not need them. Without them it fails, or downloads again.
pub(super) fn unexported_note(env: &HashMap<String, String>) -> Option<String> {
    let mut names = vec!["HF_HOME", "HF_TOKEN", "WANDB_API_KEY"];
    names.retain(|name| !env.contains_key(*name) && std::env::var_os(name).is_some_and(|value| !value.is_empty()));
    if names.is_empty() {
        return None;
    }
    Some(format!("The job will not get your {}. Run ares init, or add --export {}.", names.join(", "), names.join(",")))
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
        let mut in_rank = own(&RANK_VARIABLES.map(|name| (name, "1")));
        in_rank.insert("ARES_JOB_ID".to_owned(), "7".to_owned());
        assert_eq!(exported("all", &in_rank), own(&[]));
        assert!(Export::parse("A=1").is_err());
        let gone = Export::parse("GONE").unwrap_or_else(|_| unreachable!());
        assert!(gone.select(&mine, true).is_err() && gone.select(&mine, false).is_ok_and(|env| env.is_empty()));
    }
}
