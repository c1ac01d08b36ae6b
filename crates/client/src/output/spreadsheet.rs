//! Comma-separated values in which what users typed stays text.

use crate::exit::{FAILURE, Failure};

/// The lines of these rows. A spreadsheet runs a cell that begins with one of `= + - @` as a formula, also behind blanks:
/// such a cell gets a `'` before it, unless it is a number.
pub fn lines(rows: impl IntoIterator<Item = impl IntoIterator<Item = impl AsRef<str>>>) -> Result<String, Failure> {
    let failed = |error: String| Failure::new(FAILURE, error);
    let mut table = csv::Writer::from_writer(Vec::new());
    for row in rows {
        table
            .write_record(row.into_iter().map(|cell| as_text(cell.as_ref())))
            .map_err(|error| failed(error.to_string()))?;
    }
    let bytes = table.into_inner().map_err(|error| failed(error.to_string()))?;
    String::from_utf8(bytes).map_err(|error| failed(error.to_string()))
}

fn as_text(cell: &str) -> String {
    let is_negative = cell.starts_with('-') && cell.parse::<f64>().is_ok_and(f64::is_finite);
    let is_formula = cell.trim_start().starts_with(['=', '+', '-', '@']) && !is_negative;
    if is_formula { format!("'{cell}") } else { cell.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_cells_that_look_like_formulas_are_escaped() {
        let written =
            lines([["=1+2", "+a", "-2+3", "@b", "\t=c", "-9", "-1e-3", "-inf", "a=b", "=\"x\",y"]]).expect("written");
        assert_eq!(written, "'=1+2,'+a,'-2+3,'@b,'\t=c,-9,-1e-3,'-inf,a=b,\"'=\"\"x\"\",y\"\n");
    }
}
