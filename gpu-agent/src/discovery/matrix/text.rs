//! Splits the text of a matrix into visible lines. Terminal escapes, comment lines, byte-order marks and foreign line
//! ends are removed, and each remaining character keeps its original column for error messages.
//!
//! This module knows nothing about GPUs; `rows` and `header` interpret the lines.

/// Why a text is not a matrix: the place (both numbers 1-based, in the original text) and what was expected there.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {message}")]
pub struct MatrixError {
    pub line: usize,
    pub column: usize,
    pub message: String,
}

/// One visible character and its 1-based column in the original line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Glyph {
    pub(super) what: char,
    pub(super) column: usize,
}

/// A line without the characters that a terminal would not show.
#[derive(Clone, Debug)]
pub(super) struct Line {
    /// 1-based, in the original text.
    pub(super) number: usize,
    pub(super) glyphs: Vec<Glyph>,
}

/// A run of characters without white space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Word {
    pub(super) text: String,
    /// Index into the line's glyphs.
    pub(super) start: usize,
    pub(super) column: usize,
}

/// The visible lines of `text`, without comment lines (which start with `#`).
pub(super) fn lines(text: &str) -> Vec<Line> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let old_mac = !text.contains('\n') && text.contains('\r');
    let separator = if old_mac { '\r' } else { '\n' };
    text.split(separator)
        .enumerate()
        .filter(|(_, line)| !line.starts_with('#'))
        .map(|(index, line)| Line { number: index + 1, glyphs: visible(line) })
        .collect()
}

/// Decodes a file: UTF-8, or UTF-16 with a byte-order mark (which Windows shells write). Invalid bytes become U+FFFD,
/// which no cell contains: damage inside the matrix is refused, damage in a comment is harmless.
pub(super) fn decode(bytes: &[u8]) -> String {
    encoding_rs::UTF_8.decode(bytes).0.into_owned()
}

fn visible(line: &str) -> Vec<Glyph> {
    let chars: Vec<char> = line.chars().collect();
    let mut glyphs = Vec::with_capacity(chars.len());
    let mut at = 0;
    while at < chars.len() {
        let skip = escape_length(&chars[at..]);
        if skip > 0 {
            at += skip;
            continue;
        }
        let what = chars[at];
        at += 1;
        // Other white space (such as no-break spaces from a web page) becomes a space; other control characters and
        // marks are dropped.
        match what {
            '\t' => glyphs.push(Glyph { what, column: at }),
            _ if what.is_whitespace() && what != '\r' => glyphs.push(Glyph { what: ' ', column: at }),
            _ if what.is_control() || matches!(what, '\u{feff}' | '\u{200b}') => {}
            _ => glyphs.push(Glyph { what, column: at }),
        }
    }
    // Trailing tabs stay, since they distinguish an empty last column from a missing one.
    while glyphs.last().is_some_and(|glyph| glyph.what == ' ') {
        glyphs.pop();
    }
    glyphs
}

/// Length of the terminal escape at the start of `chars`; 0 = none. It also accepts the written forms that copied text
/// contains: `^[[4m`, `\033[4m`, and `[4m` without its ESC.
fn escape_length(chars: &[char]) -> usize {
    const WRITTEN: [&str; 4] = ["^[", "\\033", "\\e", "\\x1b"];
    match chars {
        ['\u{1b}', '[', ..] => csi_length(chars, 2),
        ['\u{9b}', ..] => csi_length(chars, 1),
        ['\u{1b}', '(' | ')', ..] => chars.len().min(3),
        ['\u{1b}', ']', ..] => osc_length(chars),
        ['\u{1b}', ..] => chars.len().min(2),
        ['[', ..] => colour_length(chars, 1),
        _ => WRITTEN
            .iter()
            .map(|form| form.chars().count())
            .zip(WRITTEN)
            .find(|(length, form)| {
                form.chars().eq(chars.iter().copied().take(*length)) && chars.get(*length) == Some(&'[')
            })
            .map_or(0, |(length, _)| colour_length(chars, length + 1)),
    }
}

fn csi_length(chars: &[char], from: usize) -> usize {
    let parameters = chars[from..].iter().take_while(|c| matches!(c, '\u{20}'..='\u{3f}')).count();
    chars.len().min(from + parameters + 1)
}

fn colour_length(chars: &[char], from: usize) -> usize {
    let parameters = chars[from..].iter().take_while(|c| matches!(c, '0'..='9' | ';')).count();
    if chars.get(from + parameters) == Some(&'m') { from + parameters + 1 } else { 0 }
}

fn osc_length(chars: &[char]) -> usize {
    let end = chars.iter().skip(2).position(|c| matches!(c, '\u{7}' | '\\'));
    end.map_or(chars.len(), |at| at + 3)
}

impl Line {
    pub(super) fn is_blank(&self) -> bool {
        self.glyphs.iter().all(|glyph| glyph.what.is_whitespace())
    }

    /// The visible text from `start` (a glyph index) to the end.
    pub(super) fn text_from(&self, start: usize) -> String {
        self.glyphs.iter().skip(start).map(|glyph| glyph.what).collect()
    }

    /// The next characters from `at`: enough for any cell.
    pub(super) fn ahead(&self, at: usize) -> String {
        const LONGEST_CELL: usize = 16;
        self.glyphs.iter().skip(at).take(LONGEST_CELL).map(|glyph| glyph.what).collect()
    }

    /// Whether the visible text at `at` begins with `text`.
    pub(super) fn has(&self, at: usize, text: &str) -> bool {
        let mut glyphs = self.glyphs.iter().skip(at);
        text.chars().all(|expected| glyphs.next().is_some_and(|glyph| glyph.what == expected))
    }

    /// The words between two glyph indexes.
    pub(super) fn words(&self, start: usize, end: usize) -> Vec<Word> {
        let mut words: Vec<Word> = Vec::new();
        let mut open = false;
        for (index, glyph) in self.glyphs.iter().enumerate().take(end).skip(start) {
            if glyph.what.is_whitespace() {
                open = false;
            } else if let (true, Some(word)) = (open, words.last_mut()) {
                word.text.push(glyph.what);
            } else {
                words.push(Word { text: glyph.what.to_string(), start: index, column: glyph.column });
                open = true;
            }
        }
        words
    }

    /// First index at or after `at` that is not white space.
    pub(super) fn skip_white(&self, at: usize) -> usize {
        let white = self.glyphs.iter().skip(at).take_while(|glyph| glyph.what.is_whitespace()).count();
        at + white
    }

    /// The 1-based column of the glyph at `at`; for the end of the line, one past the last glyph.
    pub(super) fn column(&self, at: usize) -> usize {
        match self.glyphs.get(at) {
            Some(glyph) => glyph.column,
            None => self.glyphs.last().map_or(1, |glyph| glyph.column + 1),
        }
    }

    /// An error at the first visible character from `at` on.
    pub(super) fn refuse(&self, at: usize, message: impl Into<String>) -> MatrixError {
        MatrixError { line: self.number, column: self.column(self.skip_white(at)), message: message.into() }
    }

    /// The word at `at` in quotes, or "the end of the line", for messages.
    pub(super) fn found(&self, at: usize) -> String {
        const LONGEST: usize = 40;
        let at = self.skip_white(at);
        let word: String =
            self.glyphs.iter().skip(at).map(|g| g.what).take_while(|c| !c.is_whitespace()).take(LONGEST).collect();
        if word.is_empty() { "the end of the line".to_owned() } else { format!("{word:?}") }
    }
}

#[cfg(test)]
mod tests {
    use super::{decode, lines};

    fn only(text: &str) -> String {
        lines(text)[0].text_from(0)
    }

    #[test]
    fn escape_sequences_are_stripped_but_keep_their_columns() {
        let line = &lines("\u{1b}[4m\tGPU0\u{1b}[0m")[0];
        assert_eq!(line.text_from(0), "\tGPU0");
        assert_eq!(line.glyphs[1].column, 6);
        assert_eq!(only("^[[4mGPU0^[[0m"), "GPU0");
        assert_eq!(only("[4mGPU0[0m"), "GPU0");
        assert_eq!(only("\\033[1;31mGPU0\\e[0m"), "GPU0");
        assert_eq!(only("\u{1b}(BGPU0\u{1b}]0;title\u{7} x"), "GPU0 x");
        assert_eq!(only("\u{feff}GPU0\u{a0}\u{200b}X \t \r"), "GPU0 X \t");
        assert_eq!(only("\u{1b}["), "");
    }

    #[test]
    fn crlf_cr_and_utf16_input_is_decoded() {
        assert_eq!(lines("a\r\nb\r\n").len(), 3);
        assert_eq!(lines("a\rb")[1].text_from(0), "b");
        assert_eq!(lines("# note\na")[0].number, 2);
        let utf16: Vec<u8> =
            [0xfffe_u16.swap_bytes()].into_iter().chain("GPU0".encode_utf16()).flat_map(u16::to_le_bytes).collect();
        assert_eq!(decode(&utf16), "GPU0");
        assert_eq!(decode(b"\xffGPU"), "\u{fffd}GPU");
    }
}
