//! Finds what works in the directory but will not in its archive. What `.aresignore` excludes is intended.
//!
//! A submission is refused if its command shows that the job needs something that it will lack. What is only a guess
//! from the directory's contents is a warning.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use proto::v1;

use super::listing::{Kind, Listing, MAX_NAMES_SHOWN, is_data_link, is_dotenv, names};
use super::named_files::{advice_if_missing, inputs, is_supplied, script};
use super::paths;
use crate::exit::Failure;
use crate::job::environment::is_activated;

/// Tools, and the files that they look for in the working directory and above.
const PROJECT_FILES: [(&str, &[&str]); 4] = [
    ("uv", &["pyproject.toml", "uv.lock", "uv.toml", ".python-version"]),
    ("poetry", &["pyproject.toml", "poetry.lock"]),
    ("pdm", &["pyproject.toml", "pdm.lock"]),
    ("pixi", &["pixi.toml", "pyproject.toml", "pixi.lock"]),
];
const GIT_QUERIES: [&str; 6] = ["rev-parse", "describe", "log", "status", "diff", "Repo"];
const DOTENV_READERS: [&str; 3] = ["dotenv", "load_dotenv", "dotenv_values"];
const MAX_SCRIPT_BYTES: u64 = 1 << 20;

struct Job<'a> {
    listing: &'a Listing,
    start: &'a Path,
    body: &'a v1::Body,
    /// The start directory on this machine.
    here: PathBuf,
    inputs: Vec<String>,
    /// Of the command and the scripts that it names, without comment lines.
    words: Vec<String>,
}

/// Returns the warnings. `start`: the job's working directory within the archive.
pub fn check(listing: &Listing, start: &Path, body: &v1::Body) -> Result<Vec<String>, Failure> {
    let job = Job::new(listing, start, body);
    check_needs(&job)?;
    Ok(warnings(&job))
}

fn check_needs(job: &Job<'_>) -> Result<(), Failure> {
    let reads_dotenv = job.words.iter().any(|word| DOTENV_READERS.contains(&word.as_str()));
    let needs = [
        (
            "the command needs what the upload leaves out:",
            job.omitted_needs(),
            "list each in .aresignore: as !PATH to send it, or as PATH if the job does not read it",
        ),
        (
            "the command's package manager reads files outside the upload:",
            job.outside(job.project_files()),
            "give --upload a directory that contains them, or copy them into it",
        ),
        (
            "the command loads variables with dotenv, and the upload leaves out",
            if reads_dotenv { job.omitted_dotenv() } else { Vec::new() },
            "pass its variables with --env-file, or list it in .aresignore if the job does not need them",
        ),
    ];
    for (what, paths, advice) in needs {
        if !paths.is_empty() {
            return Err(Failure::usage(format!("{what} {}", names(&paths, MAX_NAMES_SHOWN))).advise(advice));
        }
    }
    Ok(())
}

fn warnings(job: &Job<'_>) -> Vec<String> {
    let findings = [
        (
            "Git cannot list the tracked files of",
            job.listing.unreadable_repositories.clone(),
            "Those that an ignore rule matches are left out",
        ),
        (
            "The upload lacks",
            job.omitted_inputs(),
            "List each in .aresignore: as !PATH to send it, or as PATH if the job does not need it",
        ),
        (
            "The upload leaves out these keys and logins:",
            job.listing.credentials.iter().cloned().collect(),
            "List each in .aresignore: as !PATH to send it, or as PATH if the job does not need it",
        ),
        (
            "The upload lacks the ignored link",
            job.omitted_data_links(),
            "List it in .aresignore: as !PATH to send the link without its data, or as PATH if the job does not need it",
        ),
        (
            "The job will not find",
            job.omitted_dotenv(),
            "Pass its variables with --env-file, or list it in .aresignore",
        ),
        (
            "These links will be broken in the job:",
            job.broken_links(),
            "Upload their targets, or link to absolute paths on the nodes",
        ),
        (
            "The command depends on files outside the upload:",
            job.outside(job.possible_inputs()),
            "Give --upload a directory that contains them",
        ),
        (
            "These refer to the original directory, not to the job's copy:",
            job.local_references(),
            "Use relative paths unless the nodes share it",
        ),
        (
            "The job will not get your",
            job.unexported_python_path(),
            "Add --env PYTHONPATH=$PYTHONPATH to import from the upload",
        ),
        (
            "The command queries git, but the job has no",
            job.queried_repository(),
            "Read the commit from ARES_GIT_COMMIT",
        ),
    ];
    let findings = findings.into_iter().filter(|(_, paths, _)| !paths.is_empty());
    findings.map(|(what, paths, advice)| format!("{what} {}. {advice}.", names(&paths, MAX_NAMES_SHOWN))).collect()
}

fn read_script(file: &Path) -> String {
    let is_small = file.metadata().is_ok_and(|meta| meta.is_file() && meta.len() <= MAX_SCRIPT_BYTES);
    if is_small { fs::read_to_string(file).unwrap_or_default() } else { String::new() }
}

fn sorted(paths: impl Iterator<Item = PathBuf>) -> Vec<PathBuf> {
    paths.collect::<BTreeSet<_>>().into_iter().collect()
}

impl<'a> Job<'a> {
    fn new(listing: &'a Listing, start: &'a Path, body: &'a v1::Body) -> Self {
        let (here, inputs) = (listing.root.join(start), inputs(body));
        let mut texts = vec![body.argv.join(" "), script(body).to_owned()];
        let scripts = inputs.iter().filter(|word| word.ends_with(".py") || word.ends_with(".sh"));
        texts.extend(scripts.map(|word| read_script(&here.join(word))));
        let lines = texts.iter().flat_map(|text| text.lines()).filter(|line| !line.trim_start().starts_with('#'));
        let words = lines.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c)));
        let words = words.filter(|word| !word.is_empty()).map(str::to_owned).collect();
        Self { listing, start, body, here, inputs, words }
    }

    /// The files that the command's package manager reads.
    fn project_files(&self) -> Vec<PathBuf> {
        let is_called = |tool: &str| {
            self.words.windows(2).any(|pair| pair[0] == tool && ["run", "sync", "install"].contains(&&*pair[1]))
        };
        let nearest = |name: &str| self.here.ancestors().find(|dir| dir.join(name).is_file());
        let mut found = Vec::new();
        for (_, files) in PROJECT_FILES.iter().filter(|(tool, _)| is_called(tool)) {
            let project = files.iter().find_map(|name| nearest(name));
            let is_in_scope = |dir: &&Path| {
                Some(*dir) == project || self.listing.repository.as_ref().is_some_and(|top| dir.starts_with(top))
            };
            for (dir, name) in files.iter().filter_map(|name| Some((nearest(name).filter(is_in_scope)?, name))) {
                found.push(paths::relative(dir, &self.here).join(name));
            }
        }
        found
    }

    /// The words of the command and the entries of PYTHONPATH.
    fn named_paths(&self) -> impl Iterator<Item = &str> {
        self.inputs.iter().map(String::as_str).chain(self.search_path())
    }

    fn search_path(&self) -> impl Iterator<Item = &str> {
        self.body.env.get("PYTHONPATH").into_iter().flat_map(|value| value.split(':'))
    }

    /// With the paths above the project files that these name.
    fn possible_inputs(&self) -> Vec<PathBuf> {
        let mut found: Vec<PathBuf> = self.named_paths().map(PathBuf::from).collect();
        for file in self.project_files() {
            let text = read_script(&self.here.join(&file));
            let named = text.split(['"', '\'']).filter(|value| Path::new(value).starts_with(".."));
            found.extend(named.map(|path| file.with_file_name(path)));
        }
        found
    }

    /// The canonical paths of those that exist here, and that the job will not find.
    fn missing(&self, paths: Vec<PathBuf>) -> Vec<PathBuf> {
        let is_missing = |path: &&PathBuf| {
            let in_archive = self.start.join(path);
            advice_if_missing(self.listing, &in_archive).is_some() && !is_supplied(self.start, self.body, path)
        };
        // Only a path that exists is free of loops of links.
        let existing = paths.iter().filter(|path| self.here.join(path).exists());
        existing.filter(is_missing).filter_map(|path| self.here.join(path).canonicalize().ok()).collect()
    }

    /// A directory that the command names may be for its output, so that is only warned about.
    fn omitted_needs(&self) -> Vec<PathBuf> {
        let mut needed = self.project_files();
        needed.extend(self.search_path().filter(|entry| !entry.is_empty()).map(PathBuf::from));
        let missing = self.missing(needed);
        if missing.is_empty() {
            return Vec::new();
        }
        let is_needed = |path: &&PathBuf| {
            let real = self.listing.root.join(path).canonicalize();
            real.is_ok_and(|real| missing.iter().any(|input| input.starts_with(&real)))
        };
        self.listing.omitted.iter().filter(is_needed).cloned().collect()
    }

    /// Tracked files, parts of uploaded Python packages, and what the command reads.
    fn omitted_inputs(&self) -> Vec<PathBuf> {
        let missing = self.missing(self.possible_inputs());
        let is_needed = |path: &&PathBuf| {
            let local = self.listing.root.join(path);
            let is_module =
                || path.extension().is_some_and(|it| it == "py" || it == "so") || local.join("__init__.py").exists();
            self.listing.is_tracked(&local) && !path.ends_with("__pycache__") && !is_dotenv(&local)
                || self.listing.entries.contains_key(&path.with_file_name("__init__.py")) && is_module()
                || missing.iter().any(|input| input.starts_with(&local))
        };
        self.listing.omitted.difference(&self.listing.credentials).filter(is_needed).cloned().collect()
    }

    /// Programs often name such a link only in their code, so each is reported.
    fn omitted_data_links(&self) -> Vec<PathBuf> {
        self.listing.omitted.iter().filter(|path| is_data_link(&self.listing.root.join(path))).cloned().collect()
    }

    /// Those that git tracks, or that python-dotenv would load.
    fn omitted_dotenv(&self) -> Vec<PathBuf> {
        let is_needed = |path: &&PathBuf| {
            let local = self.listing.root.join(path);
            is_dotenv(&local)
                && (self.listing.is_tracked(&local) || self.here.ancestors().any(|dir| dir.join(".env") == local))
        };
        self.listing.omitted.iter().filter(is_needed).cloned().collect()
    }

    fn links(&self) -> impl Iterator<Item = (&PathBuf, &PathBuf)> {
        self.listing.entries.iter().filter_map(|(path, entry)| match &entry.kind {
            Kind::Link { target } => Some((path, target)),
            _ => None,
        })
    }

    fn broken_links(&self) -> Vec<PathBuf> {
        let working = self.links().map(|(path, _)| path).filter(|path| self.listing.root.join(path).exists());
        working.filter(|path| advice_if_missing(self.listing, path).is_some()).cloned().collect()
    }

    /// Those of the paths that lie outside the upload.
    fn outside(&self, paths: Vec<PathBuf>) -> Vec<PathBuf> {
        let root = &self.listing.root;
        let links = self.omitted_data_links();
        let linked: Vec<PathBuf> = links.iter().filter_map(|link| root.join(link).canonicalize().ok()).collect();
        let is_outside = |path: &PathBuf| !path.starts_with(root) && !linked.iter().any(|dir| path.starts_with(dir));
        let outside = self.missing(paths).into_iter().filter(is_outside);
        sorted(outside.map(|path| paths::relative(&path, &self.here)))
    }

    /// Arguments, links and the names of variables. Values may be secret.
    fn local_references(&self) -> Vec<PathBuf> {
        let is_local = |path: &Path| {
            path.is_absolute() && path.canonicalize().is_ok_and(|real| real.starts_with(&self.listing.root))
        };
        let variables = self.body.env.iter();
        let variables =
            variables.filter(|(name, value)| !is_activated(name) && value.split(':').map(Path::new).any(is_local));
        let arguments = self.inputs.iter().filter(|word| is_local(Path::new(word)));
        let links = self.links().filter(|(_, target)| is_local(target)).map(|(path, _)| path.clone());
        sorted(variables.map(|(name, _)| name).chain(arguments).map(PathBuf::from).chain(links))
    }

    fn unexported_python_path(&self) -> Vec<PathBuf> {
        let own = std::env::var("PYTHONPATH").unwrap_or_default();
        let is_needed = own.split(':').any(|entry| self.listing.locate(Path::new(entry)).is_some());
        Vec::from_iter((is_needed && !self.body.env.contains_key("PYTHONPATH")).then(|| "PYTHONPATH".into()))
    }

    fn queried_repository(&self) -> Vec<PathBuf> {
        let is_queried = self.words.windows(2).any(|pair| pair[0] == "git" && GIT_QUERIES.contains(&&*pair[1]));
        let has_fallback = self.words.iter().any(|word| word == "ARES_GIT_COMMIT");
        Vec::from_iter((is_queried && !has_fallback && self.listing.repository.is_some()).then(|| ".git".into()))
    }
}
