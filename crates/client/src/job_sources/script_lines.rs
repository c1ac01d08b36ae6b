//! Finds the directives of a script and splits them into words. They start in the first column, before the first command.

use job_runtime::sweep_item::{Word, words};

use crate::exit::Failure;
use crate::user_text::excerpt::Source;
use crate::user_text::shell_script::{code, is_part};

/// What a directive begins with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    Ares,
    Slurm,
}

impl Mark {
    pub fn text(self) -> &'static str {
        match self {
            Self::Ares => "#ARES",
            Self::Slurm => "#SBATCH",
        }
    }

    /// What follows the mark, if the line has it. No space is needed in between.
    fn strip(self, line: &str) -> Option<&str> {
        match (self, line.strip_prefix(self.text())) {
            // `#ARES_SERVER=...` is a comment.
            (Self::Ares, Some(rest)) if rest.starts_with(is_part) => None,
            (_, Some(rest)) => Some(rest),
            (Self::Ares, None) => None,
            // Slurm still reads its former mark.
            (Self::Slurm, None) => line.strip_prefix("#SLURM").filter(|rest| starts_with_option(rest)),
        }
    }

    /// Whether a script has such directives.
    pub fn is_in(self, script: &str) -> bool {
        header(script).any(|line| self.strip(line).is_some())
    }
}

/// The lines before the first command.
pub fn header(script: &str) -> impl Iterator<Item = &str> {
    script.split_inclusive('\n').take_while(|line| !is_command(line))
}

/// The words of all directives with this mark. A line that looks like one but would not be read is refused.
pub fn directive_words(source: &Source, mark: Mark) -> Result<Vec<Word>, Failure> {
    check_placement(source, mark)?;
    let mut found = Vec::new();
    let mut end = 0;
    for line in header(&source.text) {
        end += line.len();
        let Some(rest) = mark.strip(line) else { continue };
        let start = end - rest.len();
        let split = match mark {
            Mark::Ares => words(code(rest)),
            Mark::Slurm => slurm_words(rest.trim_end_matches('\n')),
        };
        let split =
            split.map_err(|quote| source.error_at(&(start + quote..start + quote + 1), "this quote is not closed"))?;
        found.extend(split.into_iter().map(|Word { text, at }| Word { text, at: start + at.start..start + at.end }));
    }
    Ok(found)
}

fn check_placement(source: &Source, mark: Mark) -> Result<(), Failure> {
    let mut is_after_command = false;
    let mut start = 0;
    for line in source.text.split_inclusive('\n') {
        if is_command(line) && may_begin_data(line) {
            // What follows may be the text of another script.
            return Ok(());
        }
        is_after_command |= is_command(line);
        let unindented = line.trim_start();
        let indent = line.len() - unindented.len();
        if mark.strip(unindented).is_some_and(starts_with_option) && (is_after_command || indent > 0) {
            let (what, remedy) = match is_after_command {
                true => ("after the first command", "move it above the first command"),
                false => ("that is indented", "remove the indentation"),
            };
            let at = start + indent..start + line.trim_end().len();
            return Err(source
                .error_at(&at, format!("a directive {what} has no effect"))
                .advise(format!("{remedy}, or disable it as #{}", mark.text())));
        }
        start += line.len();
    }
    Ok(())
}

/// Whether a command opens a here-document, or a string of several lines.
fn may_begin_data(line: &str) -> bool {
    line.contains("<<") || words(code(line)).is_err()
}

fn starts_with_option(text: &str) -> bool {
    text.trim_start().starts_with('-')
}

fn is_command(line: &str) -> bool {
    let line = line.trim_start();
    !line.is_empty() && !line.starts_with('#')
}

/// Splits a line as sbatch does: unlike in a shell, `#` starts a comment within a word too, and a backslash escapes
/// within any quotes. An error is the place of a quote that is not closed.
fn slurm_words(line: &str) -> Result<Vec<Word>, usize> {
    let mut words: Vec<Word> = Vec::new();
    let mut quote: Option<(char, usize)> = None;
    let mut is_in_word = false;
    let mut chars = line.char_indices();
    while let Some((at, c)) = chars.next() {
        let literal = match (quote, c) {
            (_, '\\') => match chars.next() {
                Some((_, escaped)) => Some(escaped),
                None => break,
            },
            (Some((open, _)), _) if c == open => {
                quote = None;
                None
            }
            (Some(_), _) => Some(c),
            (None, '\'' | '"') => {
                quote = Some((c, at));
                None
            }
            (None, '#') if !(is_in_word && ends_with_image(&words)) => break,
            (None, _) if c.is_whitespace() => {
                is_in_word = false;
                continue;
            }
            (None, _) => Some(c),
        };
        if !is_in_word {
            words.push(Word { text: String::new(), at: at..at });
            is_in_word = true;
        }
        if let Some(word) = words.last_mut() {
            word.text.extend(literal);
            word.at.end = chars.offset();
        }
    }
    match quote {
        Some((_, at)) => Err(at),
        None => Ok(words),
    }
}

/// Whether the last word is an image, in which `#` follows the registry: `nvcr.io#nvidia/pytorch`.
fn ends_with_image(words: &[Word]) -> bool {
    match words {
        [.., last] if last.text.starts_with("--container-image=") => true,
        [.., option, _] => option.text == "--container-image",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The words of both marks, joined by `|`. `None` if the script is refused.
    fn read(lines: &str) -> Option<String> {
        let source = Source { name: "job.sh".into(), text: format!("#!/bin/sh\n{lines}\ntrue\n") };
        let found = [directive_words(&source, Mark::Ares).ok()?, directive_words(&source, Mark::Slurm).ok()?];
        Some(found.into_iter().flatten().map(|word| word.text).collect::<Vec<_>>().join("|"))
    }

    #[test]
    fn a_line_with_a_mark_and_an_option_is_read_or_refused_unless_it_may_be_data() {
        for mark in ["#ARES", "#SBATCH", "#SLURM"] {
            for gap in ["", " ", "\t", "\u{a0}", "\u{202f}", "\u{3000}", "\x0b"] {
                let line = format!("{mark}{gap}-J\u{a0}'a b' # don't");
                assert_eq!(read(&line).as_deref(), Some("-J|a b"), "{line}");
                for before in [" ", "\t", "\u{a0}", "set -e\n", "echo 'a' \"it's\" # don't\n\n  "] {
                    assert_eq!(read(&format!("{before}{line}")), None, "{before}{line}");
                }
                for before in ["#", "# ", "cat >b.sh <<END\n", "text='a\n", "text = \"\"\"\n"] {
                    assert_eq!(read(&format!("{before}{line}")).as_deref(), Some(""), "{before}{line}");
                }
            }
        }
        assert_eq!(read("#ARES_SERVER=a\n#SLURM_NTASKS=2\ntrue\n#SBATCH lines are above").as_deref(), Some(""));
    }

    #[test]
    fn the_registry_of_an_image_does_not_start_a_comment() {
        let words = read("#SBATCH --container-image=a#b # c\n#SBATCH --container-image a#b -J c#d");
        assert_eq!(words.as_deref(), Some("--container-image=a#b|--container-image|a#b|-J|c"));
    }
}
