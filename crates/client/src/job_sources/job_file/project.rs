//! `ares.toml`: a job file with a project's defaults, found in the current directory or above it.

use std::fs::File;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::parse::JobFile;
use crate::exit::{FAILURE, Failure};
use crate::job::{ProjectDefaults, directory};
use crate::job_sources::directives::Directive;
use crate::user_text::excerpt::Source;

pub const FILE_NAME: &str = "ares.toml";
/// Keys whose relative paths start at the project's directory.
const PATH_KEYS: [&str; 6] = ["chdir", "upload", "env-file", "each-line", "from-json", "mount"];

/// Reads the nearest project file. It decides what runs under the user's name, so one that another user could have
/// written is refused.
pub(super) fn find() -> Result<Option<JobFile>, Failure> {
    let Ok(here) = directory::current() else { return Ok(None) };
    let Some(root) = here.ancestors().find(|dir| dir.join(FILE_NAME).is_file()) else { return Ok(None) };
    let path = root.join(FILE_NAME);
    let name = path.display().to_string();
    let file = open_if_trusted(&path).map_err(|error| Failure::new(FAILURE, format!("cannot read {name}: {error}")))?;
    let Some(file) = file else {
        return Err(Failure::usage(format!("{name} must be owned by you and not be world-writable"))
            .advise(format!("add --no-project to do without it, and also --file {name} if you trust it")));
    };
    let mut project = JobFile::parse(Source::from_reader(&name, file)?)?;
    resolve_paths(&mut project, root);
    Ok(Some(project))
}

/// The directory that the project uploads, which is also that of a bare `--upload`.
pub(super) fn upload_dir(project: &JobFile) -> Option<String> {
    project.wishes.iter().filter(|directive| directive.option == "upload").flat_map(Directive::values).next()
}

/// The directory that the nearest project uploads, and its files of variables.
pub fn upload_defaults() -> Result<(Option<String>, Vec<String>), Failure> {
    let project = find()?;
    Ok(project.map(|mut project| (upload_dir(&project), take_defaults(&mut project).env_files)).unwrap_or_default())
}

fn open_if_trusted(path: &Path) -> std::io::Result<Option<File>> {
    let uid = nix::unistd::geteuid().as_raw();
    if path.symlink_metadata()?.uid() != uid {
        return Ok(None);
    }
    // Check the open file as well: the path may be a link, or have been replaced.
    let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    let meta = file.metadata()?;
    Ok((meta.is_file() && meta.uid() == uid && meta.mode() & 0o002 == 0).then_some(file))
}

fn resolve_paths(project: &mut JobFile, root: &Path) {
    let absolute = |path: &str| {
        let in_home = path.strip_prefix("~/").and_then(|rest| Some(Path::new(&std::env::var_os("HOME")?).join(rest)));
        in_home.unwrap_or_else(|| root.join(path)).components().collect::<PathBuf>().display().to_string()
    };
    for directive in project.wishes.iter_mut().filter(|directive| PATH_KEYS.contains(&directive.option.as_str())) {
        let word = |path: String| match path.split_once(':').filter(|_| directive.option == "mount") {
            Some((source, rest)) => format!("--mount={}:{rest}", absolute(source)),
            None => format!("--{}={}", directive.option, absolute(&path)),
        };
        directive.words = directive.values().filter(|path| !path.is_empty()).map(word).collect();
    }
    if let Some(script) = project.script.first_mut() {
        *script = absolute(script);
    }
}

/// Takes out the keys for the environment. They do not become flags, because flags add to them instead of replacing them.
pub(super) fn take_defaults(project: &mut JobFile) -> ProjectDefaults {
    let mut take = |key: &str| {
        let taken: Vec<Directive> = project.wishes.extract_if(.., |directive| directive.option == key).collect();
        taken.iter().flat_map(Directive::values).collect::<Vec<_>>()
    };
    ProjectDefaults { export: take("export").join(","), env_files: take("env-file"), env: take("env") }
}
