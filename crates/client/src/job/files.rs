//! A job's sweep files and output paths.

use std::env;

use api_model::request::{Input, Items, JobRequest};
use job_runtime::output_pattern::{PATTERN_LETTERS, expand_pattern};
use proto::v1;

use super::{directory, sweep};
use crate::array;
use crate::exit::Failure;
use crate::user_text::excerpt::Source;

/// Reads the file of a sweep. Call it once: the file may be a pipe.
pub(super) fn read_items(request: &JobRequest) -> Result<Option<Items>, Failure> {
    Ok(match (&request.each_line, &request.from_json) {
        (Some(name), _) => Some(sweep::parse_lines(&Source::read(name)?)?),
        (None, Some(name)) => Some(sweep::parse_json(&Source::read(name)?)?),
        (None, None) => None,
    })
}

/// Advice for a job file without a command.
pub(super) fn missing_command(request: &JobRequest) -> Option<String> {
    request.file.as_ref().map(|file| {
        format!("put it after --, or in {file}: command = [\"python3\", \"train.py\"], or script = \"job.sh\"")
    })
}

pub(super) fn resolve_array(request: &mut JobRequest) -> Result<(), Failure> {
    if let Some(indexes) = &mut request.array {
        let v1::Array { ranges, throttle } = parse_array(indexes.text(), request.items.as_ref())?;
        *indexes = Input::Value(ranges.iter().map(|range| [range.first, range.last]).collect());
        request.array_limit = throttle;
    }
    Ok(())
}

/// Parses `--array`, which for a sweep selects some of its tasks, or only limits how many run at a time.
fn parse_array(text: &str, items: Option<&Items>) -> Result<v1::Array, Failure> {
    let Some(items) = items else { return array::parse(text) };
    let last = items.count - 1;
    let array = array::parse(&if text.starts_with('%') { format!("0-{last}{text}") } else { text.to_owned() })?;
    match array.ranges.iter().map(|range| range.last).find(|index| *index > last) {
        Some(index) => Err(Failure::usage(format!(
            "--array includes index {index}, but the last index of {} is {last}",
            items.name
        ))
        .advise("indexes start at 0; omit --array to run all items")),
        None => Ok(array),
    }
}

/// Makes the output paths absolute. The working directory must be resolved first.
pub(super) fn resolve_paths(request: &mut JobRequest) -> Result<(), Failure> {
    request.stdout = output_path("--stdout", &request.stdout, &request.chdir)?;
    request.stderr = output_path("--stderr", &request.stderr, &request.chdir)?;
    Ok(())
}

/// Refuses unknown placeholders.
pub fn check_output_pattern(option: &str, pattern: &str) -> Result<(), Failure> {
    expand_pattern(pattern, |letter| PATTERN_LETTERS.contains(letter).then(String::new)).map(drop).map_err(|what| {
        Failure::usage(format!("{option} {pattern:?}: {what} is not a known placeholder")).advise(
            "use %j (job), %A and %a (array and index), %N and %n (node and its number), %t (rank), %x (name), %u \
             (user), or %% for a literal %",
        )
    })
}

/// The absolute path of an output file. A relative path starts in the job's directory, or else the current one.
fn output_path(option: &str, pattern: &str, cwd: &str) -> Result<String, Failure> {
    if pattern.is_empty() {
        return Ok(String::new());
    }
    check_output_pattern(option, pattern)?;
    // No shell expands `~` in a directive or a job file.
    let home = pattern.strip_prefix("~/").and_then(|rest| Some((env::var("HOME").ok()?, rest)));
    let (base, rest) = match home {
        _ if pattern.starts_with('/') => return Ok(pattern.to_owned()),
        Some(home) => home,
        None if cwd.is_empty() => (directory::current()?.display().to_string(), pattern),
        None => (cwd.to_owned(), pattern),
    };
    Ok(format!("{}/{}", base.trim_end_matches('/').replace('%', "%%"), rest.trim_start_matches("./")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_patterns_resolve_to_absolute_paths() {
        let resolve = |pattern: &str| output_path("--stdout", pattern, "/w/100%").map_err(|failure| failure.message);
        for (pattern, wanted) in
            [("", ""), ("/o/%j", "/o/%j"), ("./a/%x", "/w/100%%/a/%x"), ("%5j.out", "/w/100%%/%5j.out")]
        {
            assert_eq!(resolve(pattern).as_deref(), Ok(wanted), "{pattern}");
        }
        assert_eq!(resolve("%q"), Err("--stdout \"%q\": %q is not a known placeholder".to_owned()));
    }

    #[test]
    fn array_option_selects_and_throttles_sweep_items() {
        let items = Items { name: "p.txt".into(), text: "a\nb\nc".into(), count: 3, are_json: false };
        let ranges = |named: Option<&str>| -> Result<(Vec<(u32, u32)>, u32), String> {
            let array = named.map(|text| Input::Text(text.to_owned()));
            let mut request = JobRequest { items: Some(items.clone()), array, ..Default::default() };
            resolve_array(&mut request).map_err(|failure| failure.message)?;
            let array = request.into_spec().array.unwrap_or_default();
            Ok((array.ranges.iter().map(|range| (range.first, range.last)).collect::<Vec<_>>(), array.throttle))
        };
        assert_eq!(ranges(None), Ok((vec![(0, 2)], 0)));
        assert_eq!(ranges(Some("%2")), Ok((vec![(0, 2)], 2)));
        assert_eq!(ranges(Some("1")), Ok((vec![(1, 1)], 0)));
        assert_eq!(ranges(Some("1-3")), Err("--array includes index 3, but the last index of p.txt is 2".to_owned()));
        assert!(JobRequest::default().into_spec().array.is_none());
    }
}
