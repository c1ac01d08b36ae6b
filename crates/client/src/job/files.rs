//! Files of a user that say more about a job, and those that take its output.

use std::env;

use job_runtime::output_pattern::{PATTERN_LETTERS, expand_pattern};
use proto::v1;

use super::directory;
use super::sweep::{self, Items};
use crate::array;
use crate::exit::Failure;
use crate::input::excerpt::Source;

/// The group of these options in the help.
const FILES: &str = "Files";

#[derive(Clone, Debug, Default, clap::Args)]
pub struct FileArgs {
    /// File with options of the job, such as gpus = 2, for what neither the command line nor its script says
    #[arg(long, value_name = "FILE", help_heading = FILES)]
    file: Option<String>,
    /// #SBATCH options of the script that Ares lacks, and is to leave out, such as partition,exclusive
    #[arg(long, value_delimiter = ',', value_name = "NAME", help_heading = FILES)]
    leave_out: Vec<String>,
    /// A task for each line of this file, which has the line in ARES_TASK_ITEM, and its words behind those of the command
    #[arg(long, value_name = "FILE", help_heading = FILES)]
    each_line: Option<String>,
    /// The same for each element of a JSON list; {"lr": 0.1} is --lr=0.1 there
    #[arg(long, value_name = "FILE", help_heading = FILES, conflicts_with = "each_line")]
    from_json: Option<String>,
    /// File for what the job prints, such as logs/%x-%j.out [default: ares logs has it]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", help_heading = FILES)]
    stdout: String,
    /// File for its stderr alone [default: as --stdout]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "FILE", help_heading = FILES)]
    stderr: String,
    /// append: the first attempt adds to these files, too, and does not replace them
    #[arg(long, default_value = "truncate", value_name = "truncate|append", value_parser = ["truncate", "append"])]
    #[arg(hide_possible_values = true, hide_default_value = true, help_heading = FILES)]
    open_mode: String,
    /// The script that travels with the job; empty = none.
    #[arg(skip)]
    script: String,
    #[arg(skip)]
    items: Option<Items>,
}

impl FileArgs {
    /// Takes along the script that was named on the command line, and reads the file of a sweep. Each is read once: it may
    /// be a pipe.
    pub fn attach(&mut self, script: String) -> Result<(), Failure> {
        self.script = script;
        self.items = match (&self.each_line, &self.from_json) {
            (Some(name), _) => Some(sweep::lines(&Source::read(name)?)?),
            (None, Some(name)) => Some(sweep::elements(&Source::read(name)?)?),
            (None, None) => None,
        };
        Ok(())
    }

    pub fn has_script(&self) -> bool {
        !self.script.is_empty()
    }

    /// Advice for a job without a command.
    pub fn missing_command(&self) -> Option<String> {
        self.file.as_ref().map(|file| {
            format!("name it behind --, or in {file}: command = [\"python3\", \"train.py\"], or script = \"job.sh\"")
        })
    }

    /// The array that `--array` names, which for a sweep may be some of its tasks, or how many run at a time.
    pub fn array(&self, named: Option<&str>) -> Result<Option<v1::Array>, Failure> {
        let Some(items) = &self.items else { return named.map(array::parse).transpose() };
        let last = items.count - 1;
        let array = array::parse(&match named {
            None => format!("0-{last}"),
            Some(limit) if limit.starts_with('%') => format!("0-{last}{limit}"),
            Some(indexes) => indexes.to_owned(),
        })?;
        match array.ranges.iter().map(|range| range.last).find(|index| *index > last) {
            Some(index) => {
                Err(Failure::usage(format!("--array names index {index}, and the last of {} is {last}", items.name))
                    .advise("the first one has index 0; leave --array out for all"))
            }
            None => Ok(Some(array)),
        }
    }

    /// What the cluster is told of these files. `cwd`: where the job starts, if that is known; `known_as`: the name in its
    /// environment, if that differs.
    pub fn attached(&self, cwd: &str, known_as: String) -> Result<Option<v1::Attached>, Failure> {
        if !self.leave_out.is_empty() && !self.has_script() {
            return Err(Failure::usage("--leave-out is for the #SBATCH lines of a script")
                .advise("ares submit job.sh reads them; behind -- they are not read"));
        }
        let items = self.items.as_ref();
        let attached = v1::Attached {
            script: self.script.clone(),
            items: items.map(|items| items.text.clone()).unwrap_or_default(),
            json_items: items.is_some_and(|items| items.are_json),
            stdout: path("--stdout", &self.stdout, cwd)?,
            stderr: path("--stderr", &self.stderr, cwd)?,
            appends: self.open_mode == "append" && !(self.stdout.is_empty() && self.stderr.is_empty()),
            known_as,
            ..Default::default()
        };
        Ok((attached != v1::Attached::default()).then_some(attached))
    }
}

/// The whole path of a file for output: relative ones begin where the job does, else where the user stands.
fn path(option: &str, pattern: &str, cwd: &str) -> Result<String, Failure> {
    if pattern.is_empty() {
        return Ok(String::new());
    }
    let known = |letter| PATTERN_LETTERS.contains(letter).then(String::new);
    expand_pattern(pattern, known).map_err(|what| {
        Failure::usage(format!("{option} {pattern:?}: {what} stands for nothing")).advise(
            "there are %j (job), %A and %a (array and index), %N and %n (machine and its number), %t (rank), %x (name) and %u (user); \
             %% is a %",
        )
    })?;
    // No shell reads a file's lines.
    let home = pattern.strip_prefix("~/").and_then(|rest| Some((env::var("HOME").ok()?, rest)));
    let (base, rest) = match home {
        _ if pattern.starts_with('/') => return Ok(pattern.to_owned()),
        Some(home) => home,
        None if cwd.is_empty() => (directory::here()?.display().to_string(), pattern),
        None => (cwd.to_owned(), pattern),
    };
    Ok(format!("{}/{}", base.trim_end_matches('/').replace('%', "%%"), rest.trim_start_matches("./")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_for_output_has_its_whole_path() {
        let told = |pattern: &str| path("--stdout", pattern, "/w/100%").map_err(|failure| failure.message);
        for (pattern, wanted) in
            [("", ""), ("/o/%j", "/o/%j"), ("./a/%x", "/w/100%%/a/%x"), ("%5j.out", "/w/100%%/%5j.out")]
        {
            assert_eq!(told(pattern).as_deref(), Ok(wanted), "{pattern}");
        }
        assert_eq!(told("%q"), Err("--stdout \"%q\": %q stands for nothing".to_owned()));
    }

    #[test]
    fn a_sweep_may_run_in_part_and_with_a_limit() {
        let items = Items { name: "p.txt".into(), text: "a\nb\nc".into(), count: 3, are_json: false };
        let files = FileArgs { items: Some(items), ..FileArgs::default() };
        let ranges = |named: Option<&str>| -> Result<(Vec<(u32, u32)>, u32), String> {
            let array = files.array(named).map_err(|failure| failure.message)?.unwrap_or_default();
            Ok((array.ranges.iter().map(|range| (range.first, range.last)).collect::<Vec<_>>(), array.throttle))
        };
        assert_eq!(ranges(None), Ok((vec![(0, 2)], 0)));
        assert_eq!(ranges(Some("%2")), Ok((vec![(0, 2)], 2)));
        assert_eq!(ranges(Some("1")), Ok((vec![(1, 1)], 0)));
        assert_eq!(ranges(Some("1-3")), Err("--array names index 3, and the last of p.txt is 2".to_owned()));
        assert!(FileArgs::default().array(None).is_ok_and(|array| array.is_none()));
    }
}
