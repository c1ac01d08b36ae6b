//! The directory in which a job starts.

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use proto::v1;

use crate::exit::{FAILURE, Failure};
use crate::settings::{self, Start};
use crate::user_text::shell_script;

/// Programs that read a file in the current directory without being given its name.
const IMPLICIT_FILES: [(&str, &[&str]); 6] = [
    ("make", &["Makefile", "makefile", "GNUmakefile"]),
    ("just", &["justfile", "Justfile"]),
    ("snakemake", &["Snakefile"]),
    ("uv", &["pyproject.toml"]),
    ("poetry", &["pyproject.toml"]),
    ("pixi", &["pixi.toml", "pyproject.toml"]),
];

/// The directory in which a job starts, and its inode. With an inode, a node on which the path is another directory
/// may start the job in a fresh one; 0 = the user named the directory.
pub fn resolve(named: &str, command: &[String], rule: Option<Start>) -> Result<(String, u64), Failure> {
    if !named.is_empty() {
        return Ok((resolve_chdir(named)?, 0));
    }
    let rule = rule.map_or_else(settings::start, |rule| Ok(Some(rule)))?;
    // A directory that was deleted, or whose name is not UTF-8, can't be used.
    let place = current().ok().and_then(|path| Some((path.to_str()?.to_owned(), path.metadata().ok()?.ino())));
    let wanted = |path: &str| match rule {
        Some(rule) => rule == Start::Here,
        None => refers_to_local_path(command, Path::new(path)),
    };
    Ok(place.filter(|(path, _)| wanted(path)).unwrap_or_default())
}

/// The directory that `--chdir` names. A relative path is resolved here, since the nodes don't know the current
/// directory.
fn resolve_chdir(named: &str) -> Result<String, Failure> {
    if named.starts_with('/') {
        return Ok(named.to_owned());
    }
    let path: PathBuf = current()?.join(named).components().collect();
    let Some(path) = path.to_str().filter(|path| Path::new(path).is_dir()) else {
        return Err(Failure::usage(format!("--chdir {named:?}: there is no directory {} here", path.display()))
            .advise("use an absolute path if it exists only on the nodes"));
    };
    Ok(path.to_owned())
}

/// The current directory, by the shell's name for it: if that is a link to shared storage, other nodes may know only
/// the link.
pub fn current() -> Result<PathBuf, Failure> {
    let real = std::env::current_dir()
        .map_err(|error| Failure::new(FAILURE, format!("cannot determine the current directory: {error}")))?;
    let shell = std::env::var_os("PWD").map(PathBuf::from).filter(|path| path.is_absolute());
    Ok(shell.filter(|path| path.canonicalize().is_ok_and(|path| path == real)).unwrap_or(real))
}

/// Whether the command names a file or directory that exists here: `python3 train.py`, `./job.sh`, `--config=a.yaml`,
/// `-m package`, `main:app`, also in the script of `sh -c`, or by an absolute path. Other commands can run in a fresh
/// directory, and get one.
fn refers_to_local_path(command: &[String], here: &Path) -> bool {
    let is_meant = |name: &str| exists_in(name, here) || is_below(Path::new(name), here);
    let module = |name: &str| {
        let path = name.replace('.', "/");
        exists_in(&path, here) || exists_in(&format!("{path}.py"), here)
    };
    // For `data/*.csv` and `data/$X.csv` the directory is checked.
    let known = |word: &str| match word.find(['*', '?', '[', '$']) {
        Some(at) => word[..at].rsplit_once('/').map(|(dir, _)| dir.to_owned()).unwrap_or_default(),
        None => word.to_owned(),
    };
    let is_named = |words: &[String], at: usize| {
        let word = known(&words[at]);
        is_meant(&word)
            || word.split_once('=').is_some_and(|(_, value)| is_meant(value))
            || (at > 0 && words[at - 1] == "-m" && module(&word))
            || module_of_object(&word).is_some_and(module)
    };
    let scripts: Vec<usize> = shell_script::scripts(command).collect();
    let named = command.iter().enumerate().filter(|(at, _)| !scripts.contains(at)).any(|(at, word)| match at {
        // A program without a slash is looked up in PATH.
        0 => word.contains('/') && is_meant(word),
        _ => is_named(command, at),
    });
    let mut programs: Vec<String> = scripts.iter().flat_map(|at| shell_script::programs(&command[*at])).collect();
    programs.extend(command.first().and_then(|program| program.rsplit('/').next()).map(str::to_owned));
    let called = IMPLICIT_FILES.iter().filter(|(name, _)| programs.iter().any(|program| program == name));
    named
        || called.flat_map(|(_, files)| *files).any(|file| exists_in(file, here))
        || scripts.iter().any(|at| {
            let needed = shell_script::needed(&command[*at]);
            (0..needed.len()).any(|at| is_named(&needed, at))
        })
}

/// The module in `package.main:app` or `main:create_app()`, which is how uvicorn and gunicorn name an application.
fn module_of_object(word: &str) -> Option<&str> {
    let is_name = |name: &str| {
        name.starts_with(|first: char| first.is_alphabetic() || first == '_')
            && name.chars().all(|letter| letter.is_alphanumeric() || letter == '_')
    };
    let (module, object) = word.trim_end_matches("()").split_once(':')?;
    module.split('.').chain(object.split('.')).all(is_name).then_some(module)
}

/// Whether a relative path exists here.
fn exists_in(name: &str, here: &Path) -> bool {
    let path = Path::new(name);
    // `.` and `..` exist everywhere.
    path.is_relative() && path.components().any(|part| matches!(part, Component::Normal(_))) && here.join(path).exists()
}

/// Whether an absolute path exists below the current directory. Never true in /, where every path is below, nor for a
/// file in a `bin` directory, which is an installed program.
fn is_below(path: &Path, here: &Path) -> bool {
    let is_below = |path: &Path, here: &Path| path != here && path.starts_with(here);
    let real = || Some(is_below(&path.canonicalize().ok()?, &here.canonicalize().ok()?));
    let is_installed = || path.parent().is_some_and(|dir| dir.ends_with("bin"));
    path.is_absolute()
        && here.parent().is_some()
        && path.exists()
        && !is_installed()
        && (is_below(path, here) || real().unwrap_or_default())
}

/// Where the job starts.
pub fn describe(body: &v1::Body) -> String {
    if let Some(parent) = &body.parent {
        return format!("It starts in a copy of job {}'s directory.", parent.job_id);
    }
    match body.cwd.as_str() {
        _ if body.upload.is_some() => "It starts in the uploaded copy.".to_owned(),
        _ if !body.inputs.is_empty() => "It starts in a new directory with its inputs.".to_owned(),
        "" => "It starts in an empty directory; see ares init.".to_owned(),
        cwd => format!("It starts in {cwd}."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_that_refer_to_local_files_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let here = dir.path();
        std::fs::create_dir_all(here.join("pkg/sub")).unwrap();
        std::fs::create_dir(here.join("bin")).unwrap();
        for file in ["train.py", "job.sh", "pkg/sub/run.py", "true", "bin/python"] {
            std::fs::write(here.join(file), "").unwrap();
        }
        let (file, program) = (here.join("train.py"), here.join("bin/python"));
        let script = |script: &str| refers_to_local_path(&["sh", "-c", script].map(str::to_owned), here);
        for there in [
            "python3 train.py",
            "cd pkg && python3 sub/run.py",
            "wc -l pkg/*.py",
            "cat <train.py",
            "L=\"$(sed -n 1p train.py)\"; echo $L",
            "echo \"`cat train.py`\"",
            "cat \"$PWD/train.py\"",
            "eval \"echo $(cat train.py)\"",
            "bash -c \"python3 train.py $X\"",
            "python3 /x.py --config=train.py",
            "python3 -m train",
            "exec uvicorn train:app --port $PORT",
            "cat \"pkg/$ARES_TASK_INDEX.txt\"",
        ] {
            assert!(script(there), "{there}");
        }
        for anywhere in [
            "true",
            "date >train.py",
            "mkdir -p pkg",
            "curl train:8000",
            "uvicorn other:app",
            "cd /tmp && cat train.py",
            "exec sleep 60",
            "ls *",
        ] {
            assert!(!script(anywhere), "{anywhere}");
        }
        assert!(!script("make train"));
        std::fs::write(here.join("Makefile"), "").unwrap();
        assert!(script("make train") && !script("echo make") && !script("uv run train"));
        assert!(refers_to_local_path(&["python3".to_owned(), file.display().to_string()], here));
        assert!(!refers_to_local_path(&[program.display().to_string(), "-V".to_owned()], here), "it is installed");
        assert!(!refers_to_local_path(&["cat".to_owned(), file.display().to_string()], Path::new("/")));
        let names = |line: &str| {
            let command: Vec<String> = line.split(' ').map(str::to_owned).collect();
            refers_to_local_path(&command, here)
        };
        for line in [
            "python3 train.py",
            "./job.sh",
            "bash job.sh x",
            "ls pkg/",
            "python3 /x.py --config=train.py",
            "python3 -m train",
            "torchrun -m pkg.sub.run",
            "gunicorn pkg.sub.run:create_app()",
        ] {
            assert!(names(line), "{line}");
        }
        for line in
            ["true", "ls .", "ls ..", "ls ./", "python3 /x/train.py", "python3 -m venv", "sh -c", "echo a=b", "echo "]
        {
            assert!(!names(line), "{line}");
        }
    }
}
