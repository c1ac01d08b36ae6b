//! Tables of sacct, sacctmgr and sshare: `JobID,State%20`, aligned or with a delimiter.

use client::output::visible;

use crate::error::SlurmError;
use crate::options::getopt::Line;

/// A column that a format can name. One of a negative width is aligned to the left.
#[derive(Debug)]
pub struct Column<T: 'static> {
    pub name: &'static str,
    width: i32,
    pub of: fn(&T) -> String,
}

pub const fn column<T: 'static>(name: &'static str, width: i32, of: fn(&T) -> String) -> Column<T> {
    Column { name, width, of }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Style {
    Aligned,
    /// A delimiter after each value.
    Ended(String),
    /// Between the values.
    Joined(String),
}

#[derive(Debug)]
pub struct Table<T: 'static> {
    /// Each with its width.
    columns: Vec<(&'static Column<T>, i32)>,
    style: Style,
    with_heads: bool,
}

impl<T: 'static> Table<T> {
    /// Honours `--parsable`, `--parsable2`, `--delimiter` and `--noheader`.
    pub fn new(format: &str, known: &'static [Column<T>], line: &Line) -> Result<Self, SlurmError> {
        let widest = i32::from(super::columns::MAX_WIDTH);
        let one = |named: &str| {
            let (name, width) = match named.split_once('%') {
                Some((name, width)) => (name, width.parse::<i32>().ok().map(|width| width.clamp(-widest, widest))),
                None => (named, None),
            };
            // The beginning of a name is enough.
            let is_it = |column: &&Column<T>| {
                column.name.get(..name.len()).is_some_and(|begin| begin.eq_ignore_ascii_case(name))
            };
            let found = known.iter().find(is_it);
            let column = found.ok_or_else(|| SlurmError::new(format!("Invalid field requested: \"{name}\"")))?;
            Ok::<_, SlurmError>((column, width.filter(|width| *width != 0).unwrap_or(column.width)))
        };
        let named = format.split(',').map(str::trim).filter(|name| !name.is_empty());
        let delimiter = || line.value("delimiter").unwrap_or("|").to_owned();
        let style = match (line.has("parsable"), line.has("parsable2")) {
            (_, true) => Style::Joined(delimiter()),
            (true, _) => Style::Ended(delimiter()),
            _ => Style::Aligned,
        };
        Ok(Self { columns: named.map(one).collect::<Result<_, _>>()?, style, with_heads: !line.has("noheader") })
    }

    /// Whether one of these columns is shown.
    pub fn has_any(&self, names: &[&str]) -> bool {
        self.columns.iter().any(|(column, _)| names.contains(&column.name))
    }

    pub fn lines(&self, rows: &[T]) -> Vec<String> {
        let heads = self.with_heads.then(|| self.line(|column| column.name.to_owned()));
        let rule = (self.with_heads && self.style == Style::Aligned).then(|| {
            let dashes = |(_, width): &(_, i32)| "-".repeat(width.unsigned_abs() as usize) + " ";
            self.columns.iter().map(dashes).collect()
        });
        let rows = rows.iter().map(|row| self.line(|column| (column.of)(row)));
        heads.into_iter().chain(rule).chain(rows).collect()
    }

    fn line(&self, value: impl Fn(&Column<T>) -> String) -> String {
        let values = self.columns.iter().map(|(column, width)| (visible(&value(column)), *width));
        match &self.style {
            Style::Aligned => values.map(|(value, width)| cell(&value, width) + " ").collect(),
            Style::Ended(delimiter) => values.map(|(value, _)| value + delimiter).collect(),
            Style::Joined(delimiter) => values.map(|(value, _)| value).collect::<Vec<_>>().join(delimiter),
        }
    }
}

/// A value in its column. One that is cut ends with a `+`.
fn cell(value: &str, width: i32) -> String {
    let (is_left, width) = (width < 0, width.unsigned_abs() as usize);
    let cut: String = match value.chars().count() > width {
        true => value.chars().take(width - 1).chain(['+']).collect(),
        false => value.to_owned(),
    };
    if is_left { format!("{cut:<width$}") } else { format!("{cut:>width$}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::getopt::ParsedOption;

    static COLUMNS: [Column<&str>; 3] = [
        column("JobID", -6, |_| "1002".to_owned()),
        column("JobName", 5, |_| "train".to_owned()),
        column("State", 6, |state| (*state).to_owned()),
    ];

    fn rendered_lines(format: &str, options: &[(&'static str, &str)]) -> Vec<String> {
        let to_option = |one: &(&'static str, &str)| ParsedOption { name: one.0, value: Some(one.1.to_owned()) };
        let line = Line { options: options.iter().map(to_option).collect(), ..Line::default() };
        let table = Table::new(format, &COLUMNS, &line);
        table.map_or_else(|fault| vec![fault.lines("sacct")], |table| table.lines(&["CANCELLED"]))
    }

    #[test]
    fn long_values_are_truncated_unless_the_column_is_widened() {
        assert_eq!(rendered_lines("jobid,State", &[]), ["JobID   State ", "------ ------ ", "1002   CANCE+ "]);
        assert_eq!(rendered_lines("jobid,state%12", &[("noheader", "")]), ["1002      CANCELLED "]);
        assert_eq!(rendered_lines("job%-8,Nodes", &[]), ["sacct: error: Invalid field requested: \"Nodes\""]);
    }

    #[test]
    fn parsable_output_separates_fields_with_the_delimiter() {
        assert_eq!(rendered_lines("JobID,State", &[("parsable2", "")]), ["JobID|State", "1002|CANCELLED"]);
        let own = [("parsable", ""), ("noheader", ""), ("delimiter", "^|^")];
        assert_eq!(rendered_lines("JobID,State", &own), ["1002^|^CANCELLED^|^"]);
    }
}
