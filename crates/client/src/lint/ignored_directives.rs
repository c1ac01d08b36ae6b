//! The hint about a script with `#SBATCH` or `#ARES` lines behind `--`, where they are not read.

use std::io::Read;
use std::path::Path;

use crate::input::excerpt::Source;
use crate::output::humanize::quoted;
use crate::submit::command_line::Line;
use crate::submit::directives::{Directive, goes_before, has_some, parse_directives};

/// `options`: the command line up to the job's command. `None` if it overrides every directive.
pub fn directives_hint(command: &[String], path: &Path, options: &[String]) -> Option<String> {
    let script = command.first()?;
    // The lines stand before the first command, so the beginning of the file is enough.
    let source = Source { name: script.to_owned(), text: beginning(path, 8_192)? };
    let mark = has_some(&source.text)?;
    let line = Line::read(&mut options.to_vec());
    let explicit = line.as_ref().map(|line| line.parsed_options(options)).unwrap_or_default();
    let is_overridden = |wish: &Directive| line.as_ref().is_some_and(|line| goes_before(line, &explicit, wish));
    if mark == "#ARES" && parse_directives(&source).is_ok_and(|found| found.iter().all(is_overridden)) {
        return None;
    }
    let prefix = line.as_ref().map_or_else(|| "submit".to_owned(), |line| quoted(&options[1..line.next]));
    Some(format!("The {mark} lines in {script} are ignored after --. To use them: ares {prefix} {}", quoted(command)))
}

/// The beginning of a regular file. A pipe is not opened, since that would wait for its writer.
pub fn beginning(path: &Path, most: u64) -> Option<String> {
    let mut text = Vec::new();
    let file = path.is_file().then(|| std::fs::File::open(path).ok()).flatten()?;
    file.take(most).read_to_end(&mut text).ok()?;
    Some(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignored_directives_get_a_hint_unless_overridden() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("job.sh");
        let advice = |lines: &str, typed: &str| {
            std::fs::write(&path, format!("#!/bin/sh\n{lines}\ntrue\n")).unwrap();
            directives_hint(&["./job.sh".to_owned()], &path, &shlex::split(typed).unwrap()).unwrap_or_default()
        };
        let hint = "The #SBATCH lines in ./job.sh are ignored after --. To use them: ares run --gpus 2 ./job.sh";
        assert_eq!(advice("#SBATCH --gres=gpu:2 -t 10", "ares run --gpus 2"), hint);
        assert!(advice("#SBATCH --partition=x", "ares submit").ends_with("ares submit ./job.sh"));
        assert!(advice("#ARES --gpus 2", "").contains("The #ARES lines"));
        for (lines, typed) in
            [("#ARES --gpus 2 -t 10m", "ares run -t 5m --gpus 1"), ("# SBATCH is unknown here", "ares submit")]
        {
            assert_eq!(advice(lines, typed), "", "{lines}");
        }
    }
}
