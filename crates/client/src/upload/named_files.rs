//! Refuses a command that names a file which its snapshot lacks.

use std::path::{Component, Path, PathBuf};

use proto::v1;

use super::listing::Listing;
use crate::exit::Failure;
use crate::input::shell_script;

const INTERPRETERS: [&str; 5] = ["python", "python3", "torchrun", "bash", "sh"];

/// `start`: the job's working directory within the snapshot.
pub fn check(listing: &Listing, start: &Path, body: &v1::Body) -> Result<(), Failure> {
    let here = listing.root.join(start);
    let has_script = body.attached.as_ref().is_some_and(|attached| !attached.script.is_empty());
    if let Some(file) = entry_point(&body.argv).filter(|file| !has_script && !here.join(file).exists()) {
        return Err(Failure::usage(format!("the command names {file:?}, which is not in the upload of {here:?}")));
    }
    // An attached script travels by itself, and a program without a slash is looked up in PATH.
    let skipped = usize::from(has_script || body.argv.first().is_some_and(|program| !program.contains('/')));
    let mut words: Vec<String> = body.argv.iter().skip(skipped).cloned().collect();
    words.extend(shell_script::scripts(&body.argv).flat_map(|at| shell_script::needed(&body.argv[at])));
    let modules = words.windows(2).filter(|pair| pair[0] == "-m").map(|pair| pair[1].replace('.', "/") + ".py");
    let values = words.iter().filter_map(|word| Some(word.split_once('=')?.1.to_owned()));
    for word in words.iter().cloned().chain(values).chain(modules).filter(|word| here.join(word).is_file()) {
        if Path::new(&word).is_absolute() {
            let real = here.join(&word).canonicalize()?;
            if real.strip_prefix(&listing.root).is_ok_and(|path| listing.entries.contains_key(path)) {
                let what = format!("the command names {word:?}, and not its copy in the upload");
                return Err(Failure::usage(what).advise("use a relative path"));
            }
        } else if !resolves(listing, &start.join(&word)) {
            let advice = "include it with a line !PATH in .aresignore; if it is an earlier result, move it away";
            return Err(
                Failure::usage(format!("the command names {word:?}, which is not in the upload")).advise(advice)
            );
        }
    }
    Ok(())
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

/// Whether a path that exists here also does in the snapshot. An absolute link may lead to shared storage.
fn resolves(listing: &Listing, path: &Path) -> bool {
    let (mut at, mut rest) = (PathBuf::new(), path.components());
    while let Some(part) = rest.next() {
        match part {
            Component::Normal(name) => {
                let next = at.join(name);
                let Some(entry) = listing.entries.get(&next) else { return false };
                if entry.kind.is_symlink() {
                    let target = listing.root.join(next).read_link();
                    return target.is_ok_and(|target| resolves(listing, &at.join(target).join(rest.as_path())));
                }
                at = next;
            }
            Component::ParentDir if !at.pop() => return false,
            Component::RootDir => return true,
            _ => {}
        }
    }
    true
}
