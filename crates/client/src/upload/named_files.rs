//! Refuses a command that names a file which its archive lacks.

use std::path::{Component, Path, PathBuf};

use proto::v1;

use super::listing::{Kind, Listing, is_always_excluded, is_data_link, is_dotenv};
use crate::exit::Failure;
use crate::user_text::shell_script;

const INTERPRETERS: [&str; 5] = ["python", "python3", "torchrun", "bash", "sh"];
const OUTPUT_WORDS: [&str; 6] = ["out", "outfile", "output", "save", "log", "logfile"];
const COPY_ADVICE: &str = "copy the file to an uploaded directory, or use its absolute path on the nodes";

/// `start`: the job's working directory within the archive.
pub fn check(listing: &Listing, start: &Path, body: &v1::Body) -> Result<(), Failure> {
    let here = listing.root.join(start);
    if let Some(file) = entry_point(&body.argv).filter(|file| script(body).is_empty() && !here.join(file).exists()) {
        return Err(Failure::usage(format!("the command refers to {file:?}, which is not in the upload of {here:?}")));
    }
    for word in inputs(body).into_iter().filter(|word| here.join(word).is_file()) {
        if is_supplied(start, body, Path::new(&word)) {
            continue;
        }
        if Path::new(&word).is_absolute() {
            if listing.locate(Path::new(&word)).is_some() {
                let what = format!("the command refers to {word:?} instead of its copy in the upload");
                return Err(Failure::usage(what).advise("use a relative path"));
            }
        } else if let Some(advice) = advice_if_missing(listing, &start.join(&word)) {
            let advice = if is_dotenv(&here.join(&word)) {
                format!(
                    "remove it from the command and give ares --env-file {word} before --; to upload its secrets instead, {advice}"
                )
            } else {
                format!("{advice}; if it is an output, move the local file away")
            };
            return Err(
                Failure::usage(format!("the command refers to {word:?}, which is not in the upload")).advise(advice)
            );
        }
    }
    Ok(())
}

/// Whether the job gets this path from an input, or keeps its own files there. A local copy is then an earlier result.
pub fn is_supplied(start: &Path, body: &v1::Body, path: &Path) -> bool {
    if path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return false;
    }
    let in_archive = Path::new(".").join(start).join(path);
    let is_input = |input: &v1::JobInput| {
        let target = Path::new(".").join(&input.path);
        input.path != "." && (in_archive.starts_with(&target) || target.starts_with(&in_archive))
    };
    let is_persistent = !matches!(body.persist.as_str(), "" | ".")
        && in_archive.starts_with(Path::new(".").join(start).join(&body.persist));
    is_persistent || body.inputs.iter().any(is_input)
}

/// The attached script; empty = none.
pub fn script(body: &v1::Body) -> &str {
    body.attached.as_ref().map_or("", |attached| &attached.script)
}

/// The words of the command that may be paths which it reads.
pub fn inputs(body: &v1::Body) -> Vec<String> {
    // An attached script travels by itself, and a program without a slash is looked up in PATH.
    let skipped =
        usize::from(!script(body).is_empty() || body.argv.first().is_some_and(|program| !program.contains('/')));
    let mut words: Vec<String> = body.argv.iter().skip(skipped).cloned().collect();
    words.extend(shell_script::scripts(&body.argv).flat_map(|at| shell_script::needed(&body.argv[at])));
    let words = without_outputs(&words);
    let modules = words.windows(2).filter(|pair| pair[0] == "-m").map(|pair| pair[1].replace('.', "/") + ".py");
    let values = words.iter().filter_map(|word| Some(word.split_once('=')?.1.to_owned()));
    words.iter().cloned().chain(values).chain(modules).collect()
}

/// Drops the values of options such as `--out`: a local file of that name is an earlier result.
fn without_outputs(words: &[String]) -> Vec<String> {
    let is_output = |option: &str| {
        let has = |names: &[&str]| option.split(['-', '_', '.']).any(|part| names.contains(&part));
        option == "-o" || has(&OUTPUT_WORDS) && !has(&["config", "from"])
    };
    let is_value = |at: usize| match words[at].split_once('=') {
        Some((option, _)) => is_output(option),
        None if words[at].starts_with('-') => false,
        None => words[..at].last().is_some_and(|last| last.starts_with('-') && !last.contains('=') && is_output(last)),
    };
    (0..words.len()).filter(|at| !is_value(*at)).map(|at| words[at].clone()).collect()
}

/// The relative path that must exist for the command to start. Other words may name its outputs.
fn entry_point(argv: &[String]) -> Option<&str> {
    let words: Vec<&str> = argv.iter().map(String::as_str).collect();
    let is_script = |word: &str| !word.starts_with('-') && (word.ends_with(".py") || word.ends_with(".sh"));
    let file = match *words.strip_prefix(&["uv", "run"]).unwrap_or(&words) {
        [program, ..] if program.contains('/') && !program.contains([' ', '=']) => program,
        [program, file, ..] | [program, "-u", file, ..] if INTERPRETERS.contains(&program) && is_script(file) => file,
        _ => return None,
    };
    Path::new(file).is_relative().then_some(file)
}

/// What to do if the archive lacks a path that exists here. An absolute link may lead to shared storage.
pub fn advice_if_missing(listing: &Listing, path: &Path) -> Option<String> {
    let (mut at, mut rest) = (PathBuf::new(), path.components());
    while let Some(part) = rest.next() {
        match part {
            Component::Normal(name) => {
                let next = at.join(name);
                let Some(entry) = listing.entries.get(&next) else {
                    return Some(inclusion_advice(listing, &next.join(rest.as_path())));
                };
                if let Kind::Link { target } = &entry.kind {
                    return advice_if_missing(listing, &at.join(target).join(rest.as_path()));
                }
                at = next;
            }
            Component::ParentDir if !at.pop() => {
                return Some(format!("the path leads outside the upload: {COPY_ADVICE}"));
            }
            Component::RootDir => return None,
            _ => {}
        }
    }
    None
}

/// An ignored directory must be included before a file in it can be.
fn inclusion_advice(listing: &Listing, path: &Path) -> String {
    let (mut at, mut lines) = (PathBuf::new(), Vec::new());
    for part in path {
        at.push(part);
        if listing.entries.contains_key(&at) {
            continue;
        }
        let local = listing.root.join(&at);
        let name = at.to_string_lossy().replace('[', "\\[").replace('{', "\\{").replace('}', "\\}");
        if is_data_link(&local) {
            lines.push(format!("`!/{name}`"));
            break;
        }
        if part == ".." || local.is_symlink() || is_always_excluded(&local, local.is_dir()) {
            return COPY_ADVICE.to_owned();
        }
        lines.push(if local.is_dir() { format!("`!/{name}/`, `/{name}/*`") } else { format!("`!/{name}`") });
    }
    format!("append to the upload's .aresignore, one per line: {}", lines.join(", "))
}
