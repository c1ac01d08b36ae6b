//! Texts that people wrote, and the place of a mistake in them: its line and column, and a mark below it.

use std::fmt::Display;
use std::ops::Range;
use std::path::Path;

use super::file;
use crate::exit::Failure;

/// Characters of a long line that are shown, and how many of them before the mistake.
const MAX_EXCERPT_CHARS: usize = 100;
const CONTEXT_CHARS: usize = 60;

/// A file, and its text with plain line ends.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    pub name: String,
    pub text: String,
}

impl Source {
    /// Reads a file in any usual encoding and with any line ends; `-` is standard input.
    pub fn read(name: &str) -> Result<Self, Failure> {
        let (name, text) = match name {
            "-" | "/dev/stdin" => ("stdin", file::piped()?),
            _ => (name, file::source(Path::new(name))?),
        };
        Self::new(name, text)
    }

    /// Like [`Self::read`], for a path that is never standard input.
    pub fn from_path(path: &Path) -> Result<Self, Failure> {
        Self::new(&path.display().to_string(), file::source(path)?)
    }

    /// The number of the line that has this byte, from 1.
    pub fn line_of(&self, offset: usize) -> usize {
        1 + self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
    }

    /// Like [`Self::read`], for an open file.
    pub fn from_reader(name: &str, reader: impl std::io::Read) -> Result<Self, Failure> {
        Self::new(name, file::read_text(name, reader)?)
    }

    fn new(name: &str, text: String) -> Result<Self, Failure> {
        if text.contains('\0') {
            return Err(Failure::usage(format!("{name} is not a text file: it contains NUL characters"))
                .advise("save it as UTF-8; to run a binary, put it after --, such as: -- ./program"));
        }
        Ok(Self { name: name.to_owned(), text: with_line_feeds(text) })
    }

    /// An error that points at this byte range.
    pub fn error_at(&self, at: &Range<usize>, what: impl Display) -> Failure {
        let start = self.text.floor_char_boundary(at.start.min(self.text.len()));
        let before = &self.text[..start];
        let begin = before.rfind('\n').map_or(0, |end| end + 1);
        let (number, column) = (1 + before.matches('\n').count(), before[begin..].chars().count());
        let line = self.text[begin..].lines().next().unwrap_or_default();
        let end = self.text.floor_char_boundary(at.end.clamp(start, (begin + line.len()).max(start)));
        let mut failure = Failure::usage(format!("{}, line {number}, column {}: {what}", self.name, column + 1));
        failure.excerpt = excerpt(line, number, column, self.text[start..end].chars().count());
        failure
    }

    /// The byte offset of a line and a byte column, both 1-based.
    pub fn byte_offset(&self, line: usize, column: usize) -> usize {
        let before = self.text.split_inclusive('\n').take(line.saturating_sub(1)).map(str::len).sum::<usize>();
        (before + column.saturating_sub(1)).min(self.text.len())
    }
}

/// `width`: characters that are marked.
fn excerpt(line: &str, number: usize, column: usize, width: usize) -> String {
    let skipped = column.saturating_sub(CONTEXT_CHARS);
    // A tab would move the mark, and a terminal obeys other control characters.
    let shown: String =
        line.chars().skip(skipped).take(MAX_EXCERPT_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect();
    let (margin, before) = (" ".repeat(number.to_string().len()), " ".repeat(column - skipped));
    format!(
        "  {number} | {shown}\n  {margin} | {before}{}",
        "^".repeat(width.clamp(1, MAX_EXCERPT_CHARS - CONTEXT_CHARS))
    )
}

/// Lines end as on Linux: a shell takes another end for a part of the last word.
pub fn with_line_feeds(text: String) -> String {
    match text.contains('\r') {
        false => text,
        true if text.contains('\n') => text.replace("\r\n", "\n"),
        true => text.replace('\r', "\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_excerpt_underlines_the_offending_text() {
        let source = Source { name: "job.sh".into(), text: "#!/bin/sh\n#ARES\t--ü --gpu 2\n".into() };
        let at = source.text.find("--gpu").expect("there");
        let failure = source.error_at(&(at..at + 5), "what?");
        assert_eq!(failure.message, "job.sh, line 2, column 11: what?");
        assert_eq!(failure.excerpt, "  2 | #ARES --ü --gpu 2\n    |           ^^^^^");
        let end = source.error_at(&(900..901), "it ends").excerpt;
        assert_eq!(end, "  3 | \n    | ^");
        let long = Source { text: format!("{}!{}", "a".repeat(200), "b".repeat(200)), ..source };
        let shown = long.error_at(&(200..400), "it is long").excerpt;
        let (line, mark) = shown.split_once('\n').expect("two lines");
        assert_eq!((line.find('!'), mark.find('^')), (Some(66), Some(66)));
        assert_eq!(mark.matches('^').count(), MAX_EXCERPT_CHARS - CONTEXT_CHARS);
    }

    #[test]
    fn lf_crlf_and_cr_line_endings_are_accepted() {
        for text in ["a\nb\n", "a\r\nb\r\n", "a\rb\r"] {
            assert_eq!(with_line_feeds(text.to_owned()), "a\nb\n");
        }
        let source = Source { text: "ab\ncd\n".into(), ..Source::default() };
        assert_eq!([(1, 1), (2, 2), (9, 9)].map(|(line, column)| source.byte_offset(line, column)), [0, 4, 6]);
    }
}
