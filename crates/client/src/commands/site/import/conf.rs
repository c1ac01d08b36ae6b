//! Reads slurm.conf, gres.conf and cgroup.conf, with the files that they include.

use std::path::{Path, PathBuf};

use globset::Glob;

use super::record::{Kind, Record, Setting, effective, of_kind};
use super::{catalog, read_source};
use crate::exit::{Failure, NOT_FOUND};
use crate::user_text::excerpt::Source;

pub(super) fn read_slurm_conf(path: &Path) -> Result<Vec<Record>, Failure> {
    let records = Reader::new(path, None, &[]).read_all(path)?;
    if !records.iter().any(|record| record.kind == Kind::Partition || catalog::knows_cluster_setting(record)) {
        return Err(Failure::usage(format!("{} has none of the settings of a slurm.conf", path.display()))
            .advise("name slurm.conf itself, and the other files with --gres, --accounts and --qos"));
    }
    Ok(records)
}

/// A file whose lines are all of one kind.
pub(super) fn read_other_conf(path: &Path, kind: Kind, slurm_conf: &[Record]) -> Result<Vec<Record>, Failure> {
    Reader::new(path, Some(kind), slurm_conf).read_all(path)
}

struct Reader<'a> {
    /// Of the main file. Slurm resolves every relative include against it.
    directory: PathBuf,
    /// `None` for slurm.conf, where the first key of a line gives its kind.
    kind: Option<Kind>,
    slurm_conf: &'a [Record],
    records: Vec<Record>,
    /// The files that are being read, to detect a cycle.
    open: Vec<PathBuf>,
}

impl<'a> Reader<'a> {
    fn new(main: &Path, kind: Option<Kind>, slurm_conf: &'a [Record]) -> Self {
        let directory = main.parent().unwrap_or(main).to_owned();
        Self { directory, kind, slurm_conf, records: Vec::new(), open: Vec::new() }
    }

    fn read_all(mut self, path: &Path) -> Result<Vec<Record>, Failure> {
        self.read(path)?;
        Ok(self.records)
    }

    fn read(&mut self, path: &Path) -> Result<(), Failure> {
        let source = read_source(path)?;
        self.open.push(identity(path));
        for (line, text) in logical_lines(&source.text) {
            let error = |what: String| error_in_line(&source, line, &what);
            if let Some(name) = included_name(&text) {
                let paths = self.resolve(name);
                if paths.is_empty() && !name.contains('*') {
                    let failure = error(format!("the included file {name:?} does not exist"));
                    return Err(Failure { code: NOT_FOUND, ..failure }.advise("copy it beside slurm.conf"));
                }
                for path in paths {
                    if self.open.contains(&identity(&path)) {
                        return Err(error(format!("{} includes itself", path.display())));
                    }
                    self.read(&path)?;
                }
                continue;
            }
            let settings = settings(&text).map_err(error)?;
            let Some(first) = settings.first() else { continue };
            let kind = self.kind.unwrap_or_else(|| kind_of(first));
            self.records.push(Record { kind, file: source.name.clone(), line, parent: String::new(), settings });
        }
        self.open.pop();
        Ok(())
    }

    /// The files of an `Include` line. In a copy of Slurm's directory, an absolute path may not exist, so ever shorter
    /// ends of it are tried beside the main file.
    fn resolve(&self, name: &str) -> Vec<PathBuf> {
        let cluster: Vec<&Record> =
            of_kind(self.slurm_conf, Kind::Cluster).chain(of_kind(&self.records, Kind::Cluster)).collect();
        let cluster_name = effective(&cluster, "clustername").map(|setting| setting.value.to_lowercase());
        let path = PathBuf::from(name.replace("%c", cluster_name.as_deref().unwrap_or("%c")));
        let ends = if path.is_absolute() { path.iter().count() } else { 1 };
        (0..ends)
            .map(|skipped| matching_files(&self.directory.join(path.iter().skip(skipped).collect::<PathBuf>())))
            .find(|paths| !paths.is_empty())
            .unwrap_or_default()
    }
}

fn identity(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// The file itself, or those that match a wildcard in its name.
fn matching_files(path: &Path) -> Vec<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let Some(glob) = Glob::new(&name).ok().filter(|_| name.contains('*')) else {
        return Vec::from_iter(path.is_file().then(|| path.to_owned()));
    };
    let matcher = glob.compile_matcher();
    let entries = std::fs::read_dir(path.with_file_name(".")).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name()).filter(|name| matcher.is_match(name));
    let mut paths: Vec<PathBuf> = names.map(|name| path.with_file_name(name)).collect();
    paths.sort();
    paths
}

pub(super) fn error_in_line(source: &Source, line: usize, what: &str) -> Failure {
    source.error_at(&(source.byte_offset(line, 1)..source.text.len()), what)
}

/// Lines without comments, each joined with its continuation lines, and the number of its first line.
fn logical_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines: Vec<(usize, String)> = Vec::new();
    let mut is_continued = false;
    for (index, line) in text.lines().enumerate() {
        let (content, continues) = unescape(line);
        match lines.last_mut().filter(|_| is_continued) {
            Some((_, previous)) => previous.push_str(&content),
            None => lines.push((index + 1, content)),
        }
        is_continued = continues;
    }
    lines
}

/// The line up to its comment, and whether it ends with a backslash. As in Slurm, quotes do not protect a `#`.
fn unescape(line: &str) -> (String, bool) {
    let mut content = String::new();
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match c {
            '#' => break,
            '\\' => {
                let rest = chars.as_str();
                if rest.trim().is_empty() || (!rest.starts_with('#') && rest.trim_start().starts_with('#')) {
                    return (content, true);
                }
                content.extend(chars.next());
            }
            _ => content.push(c),
        }
    }
    (content, false)
}

fn included_name(line: &str) -> Option<&str> {
    let (word, name) = line.trim().split_once(char::is_whitespace)?;
    word.eq_ignore_ascii_case("include").then(|| name.trim().trim_matches('"'))
}

/// The key at the start of `Key = rest`, and the rest.
fn split_key(text: &str) -> Option<(&str, &str)> {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && !"_.".contains(c))?;
    let rest = text[end..].trim_start().strip_prefix('=')?;
    (end > 0).then(|| (&text[..end], rest))
}

fn settings(line: &str) -> Result<Vec<Setting>, String> {
    let mut settings = Vec::new();
    let mut rest = line.trim();
    while !rest.is_empty() {
        let Some((key, after)) = split_key(rest) else {
            let word: String = rest.chars().take_while(|c| !c.is_whitespace()).take(40).collect();
            return Err(format!("expected KEY=VALUE, found {word:?}"));
        };
        let start = after.trim_start();
        // `Nodes= Default=YES` has an empty list of nodes.
        let is_empty = start.len() < after.len() && rest[key.len()..].starts_with('=') && split_key(start).is_some();
        let (value, behind) = match start.strip_prefix('"') {
            _ if is_empty => ("", start),
            Some(quoted) => quoted.split_once('"').ok_or_else(|| format!("the value of {key} has no closing quote"))?,
            None => start.split_once(char::is_whitespace).unwrap_or((start, "")),
        };
        let id = match key.to_ascii_lowercase() {
            id if id == "feature" => "features".to_owned(),
            id => id,
        };
        settings.push(Setting::new(key, value.trim(), id));
        rest = behind.trim_start();
    }
    Ok(settings)
}

fn kind_of(first: &Setting) -> Kind {
    match first.id.as_str() {
        "nodename" => Kind::Node,
        "nodeset" => Kind::NodeSet,
        "downnodes" => Kind::DownNodes,
        "frontendname" => Kind::Frontend,
        "partitionname" => Kind::Partition,
        _ => Kind::Cluster,
    }
}
