//! Formats of squeue and sinfo: `%.9P %t`, and `jobid:10,name:|`.

use client::output::visible;

/// A column that a format can name.
#[derive(Debug)]
pub struct Field<T: 'static> {
    /// Its name in long formats, in which case doesn't matter.
    pub name: &'static str,
    pub letter: Option<char>,
    pub head: &'static str,
    /// A right-aligned value that is too long is cut. Times and lists of nodes are not.
    pub is_cut: bool,
    pub of: fn(&T) -> String,
}

/// `letter`: a blank for none.
pub const fn field<T: 'static>(name: &'static str, letter: char, head: &'static str, of: fn(&T) -> String) -> Field<T> {
    Field { name, letter: if letter == ' ' { None } else { Some(letter) }, head, is_cut: true, of }
}

impl<T: 'static> Field<T> {
    /// Disables truncation.
    pub const fn whole(self) -> Self {
        Self { name: self.name, letter: self.letter, head: self.head, is_cut: false, of: self.of }
    }
}

/// One element of a line's format.
#[derive(Debug)]
pub enum Piece<T: 'static> {
    Text(String),
    Column { field: &'static Field<T>, width: usize, is_right: bool },
}

/// The width of a column in a long format that names none.
const WIDTH: usize = 20;
pub const MAX_WIDTH: u16 = u16::MAX;

/// `%.18i %t|`: a dot aligns to the right, and without a width nothing is cut. Unknown letters stay as text, and are returned,
/// too.
pub fn by_letters<T: 'static>(format: &str, fields: &'static [Field<T>]) -> (Vec<Piece<T>>, Vec<String>) {
    if format.eq_ignore_ascii_case("%all") {
        let all = fields.iter().filter_map(|field| field.letter).map(|letter| format!("%{letter}"));
        return by_letters(&all.collect::<Vec<_>>().join("|"), fields);
    }
    let mut parts = format.split('%');
    let mut pieces = vec![Piece::Text(parts.next().unwrap_or_default().to_owned())];
    let mut unknown = Vec::new();
    for part in parts {
        let is_right = part.starts_with('.');
        let sized = part.strip_prefix('.').unwrap_or(part);
        let named = sized.trim_start_matches(|c: char| c.is_ascii_digit());
        let width = sized[..sized.len() - named.len()].parse::<usize>().unwrap_or(0).min(MAX_WIDTH.into());
        let mut rest = named.chars();
        let letter = rest.next();
        match fields.iter().find(|field| letter.is_some() && field.letter == letter) {
            Some(field) => {
                pieces.push(Piece::Column { field, width, is_right });
                pieces.push(Piece::Text(rest.as_str().to_owned()));
            }
            None => {
                unknown.extend(letter.map(String::from));
                pieces.push(Piece::Text(format!("%{part}")));
            }
        }
    }
    (pieces, unknown)
}

/// Parses `jobid:10,name:.8,state:|`. Each field has a width, or a suffix for its untruncated value.
pub fn by_names<T: 'static>(format: &str, fields: &'static [Field<T>]) -> (Vec<Piece<T>>, Vec<String>) {
    let (mut pieces, mut unknown) = (Vec::new(), Vec::new());
    for part in format.split(',').filter(|part| !part.is_empty()) {
        let (name, width, is_right, behind) = match part.split_once(':') {
            None => (part, WIDTH, false, ""),
            Some((name, size)) => {
                let sized = size.strip_prefix('.').unwrap_or(size);
                let behind = sized.trim_start_matches(|c: char| c.is_ascii_digit());
                let width = sized[..sized.len() - behind.len()].parse::<usize>().unwrap_or(0).min(MAX_WIDTH.into());
                (name, width, size.starts_with('.'), behind)
            }
        };
        match fields.iter().find(|field| field.name.eq_ignore_ascii_case(name.trim())) {
            Some(field) => {
                pieces.push(Piece::Column { field, width, is_right });
                pieces.push(Piece::Text(behind.to_owned()));
            }
            None => {
                unknown.push(name.to_owned());
                pieces.push(Piece::Text(part.to_owned()));
            }
        }
    }
    (pieces, unknown)
}

/// The line of a row, or of the heads.
pub fn line<T: 'static>(pieces: &[Piece<T>], row: Option<&T>) -> String {
    let mut line = String::with_capacity(128);
    for piece in pieces {
        match piece {
            Piece::Text(text) => line.push_str(text),
            Piece::Column { field, width, is_right } => {
                let text = row.map_or_else(|| field.head.to_owned(), |row| (field.of)(row));
                push_cell(&mut line, &visible(&text), *width, *is_right, field.is_cut);
            }
        }
    }
    line
}

/// Appends a value in its column; a width of 0 is that of the value.
fn push_cell(line: &mut String, text: &str, width: usize, is_right: bool, is_cut: bool) {
    let end = text.char_indices().nth(width).filter(|_| width > 0 && (is_cut || !is_right));
    let text = end.map_or(text, |(end, _)| &text[..end]);
    let blanks = width.saturating_sub(text.chars().count());
    let (before, behind) = if is_right { (blanks, 0) } else { (0, blanks) };
    line.extend(std::iter::repeat_n(' ', before));
    line.push_str(text);
    line.extend(std::iter::repeat_n(' ', behind));
}

#[cfg(test)]
mod tests {
    use super::*;

    static FIELDS: [Field<u32>; 3] = [
        field("JobID", 'i', "JOBID", u32::to_string),
        field("Name", 'j', "NAME", |row| "x".repeat(*row as usize)),
        field("Time", ' ', "TIME", u32::to_string).whole(),
    ];

    fn letters(format: &str, row: u32) -> String {
        line(&by_letters(format, &FIELDS).0, Some(&row))
    }

    fn names(format: &str, row: u32) -> String {
        line(&by_names(format, &FIELDS).0, Some(&row))
    }

    #[test]
    fn percent_formats_set_column_width_and_alignment() {
        for (format, wanted) in [
            ("%.5i %4j|", "    7 xxxx|"),
            ("%i|%j", "7|xxxxxxx"),
            ("a%3ib", "a7  b"),
            ("%.4j", "xxxx"),
            ("%q %i", "%q 7"),
            ("%all", "7|xxxxxxx"),
        ] {
            assert_eq!(letters(format, 7), wanted, "{format}");
        }
        assert_eq!(line(&by_letters("%.6i %j", &FIELDS).0, None), " JOBID NAME");
        assert_eq!(by_letters("%q%i", &FIELDS).1, ["q"]);
    }

    #[test]
    fn named_field_formats_accept_a_width_or_a_suffix() {
        for (format, wanted) in [
            ("jobid", "7                   "),
            ("JOBID:3,name:|,jobid:\u{1f}", "7  xxxxxxx|7\u{1f}"),
            ("jobid:.3,name:.2", "  7xx"),
            ("time:1", "1"),
            ("time:.1", "12345"),
        ] {
            assert_eq!(names(format, if format.starts_with("time") { 12_345 } else { 7 }), wanted, "{format}");
        }
        assert_eq!(by_names("jobid,frob:9", &FIELDS).1, ["frob"]);
    }
}
