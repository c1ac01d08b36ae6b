//! The rows of a matrix: a label, then exactly as many cells as the header has devices, then the affinities.
//!
//! Cells may have lost the tabs between them: there are so few valid cells that a row still has only one reading. A row
//! with fewer, more or unknown cells is refused.

use super::affinity::{self, Affinity};
use super::cell::{Class, cell, starts_like_row};
use super::header::{Header, is_gpu, is_header};
use super::text::{Line, MatrixError};

/// The most links in a valid cell. A longer number means that the cell has run into the CPU list.
const MAX_LINKS: u32 = 99;

/// One row. `device` is an index into the header's devices.
#[derive(Debug)]
pub(super) struct Row<'a> {
    pub(super) device: usize,
    pub(super) line: &'a Line,
    /// Class and glyph index of each cell.
    pub(super) cells: Vec<(Class, usize)>,
    pub(super) affinity: Affinity,
}

/// Reads the rows below the header. Returns them with the index of the first line after them (the legend).
pub(super) fn read<'a>(lines: &'a [Line], header: &Header) -> Result<(Vec<Row<'a>>, usize), MatrixError> {
    let mut rows: Vec<Row<'a>> = Vec::new();
    let first = header.index + 1;
    for (offset, line) in lines[first..].iter().enumerate() {
        refuse_header(line)?;
        let Some(device) = label(line, &header.devices) else {
            match other_line(line, &rows, header)? {
                Other::Skip => continue,
                Other::Legend => return Ok((rows, first + offset)),
            }
        };
        if rows.iter().any(|row| row.device == device) {
            return Err(line.refuse(0, format!("the row {} appears twice", header.devices[device])));
        }
        rows.push(row(line, device, header)?);
    }
    Ok((rows, lines.len()))
}

/// Refuses a second matrix below the legend: it is unclear which of the two describes the machine.
pub(super) fn check_end(after: &[Line]) -> Result<(), MatrixError> {
    for line in after {
        refuse_header(line)?;
        if starts_like_row(line) {
            return Err(line.refuse(0, format!("expected no row below the legend, found {}", line.found(0))));
        }
    }
    Ok(())
}

fn refuse_header(line: &Line) -> Result<(), MatrixError> {
    // A single name may be a row that lost its cells.
    if is_header(line) && line.words(0, line.glyphs.len()).len() > 1 {
        return Err(line.refuse(0, "expected one matrix, found a second header"));
    }
    Ok(())
}

enum Other {
    Skip,
    Legend,
}

/// Classifies a line below the header that is not a row: skipped, the legend, or an error.
fn other_line(line: &Line, rows: &[Row<'_>], header: &Header) -> Result<Other, MatrixError> {
    let text = line.text_from(0);
    let text = text.trim();
    if !text.contains(char::is_alphanumeric) {
        return Ok(Other::Skip);
    }
    if text.starts_with("Legend") || text.starts_with("NIC Legend") || is_legend_entry(text) {
        return Ok(Other::Legend);
    }
    if starts_like_row(line) {
        return Err(line.refuse(0, format!("the row {} has no column in the header", line.found(0))));
    }
    let missing: Vec<&str> = missing(rows, header).collect();
    if missing.is_empty() {
        return Ok(Other::Skip);
    }
    Err(line.refuse(0, format!("expected the row {} or the legend, found {}", missing.join(", "), line.found(0))))
}

/// Devices of the header that have no row.
pub(super) fn missing<'a>(rows: &'a [Row<'_>], header: &'a Header) -> impl Iterator<Item = &'a str> {
    let seen = |device: usize| rows.iter().any(|row| row.device == device);
    header.devices.iter().enumerate().filter(move |(device, _)| !seen(*device)).map(|(_, name)| name.as_str())
}

/// Whether this is a line of the legend (`SYS  = Connection traversing ...`), for text that lost the legend's title.
fn is_legend_entry(text: &str) -> bool {
    let key = text.split_once('=').map(|(key, _)| key.trim());
    key.is_some_and(|key| key == "NV#" || key == "PSB" || cell(key).is_some_and(|(_, length)| length == key.len()))
}

/// The device of this row: the longest device name at the start of the line that is followed by white space or a cell.
fn label(line: &Line, devices: &[String]) -> Option<usize> {
    let start = line.skip_white(0);
    let follows = |name: &str| {
        let end = start + name.chars().count();
        line.glyphs.get(end).is_none_or(|glyph| glyph.what.is_whitespace()) || cell(&line.ahead(end)).is_some()
    };
    let named = devices.iter().enumerate().filter(|(_, name)| line.has(start, name) && follows(name));
    named.max_by_key(|(_, name)| name.len()).map(|(device, _)| device)
}

fn row<'a>(line: &'a Line, device: usize, header: &Header) -> Result<Row<'a>, MatrixError> {
    let name = &header.devices[device];
    let mut at = line.skip_white(0) + name.chars().count();
    let mut cells = Vec::with_capacity(header.devices.len());
    for column in &header.devices {
        at = line.skip_white(at);
        let (class, length) = next_cell(line, at, name, column, cells.len(), header.devices.len())?;
        check_diagonal(line, at, class, name, column)?;
        cells.push((class, at));
        at += length;
    }
    let next = line.skip_white(at);
    if cell(&line.ahead(next)).is_some() {
        let message = format!("row {name} has more cells than the {} columns of the header", header.devices.len());
        return Err(line.refuse(next, message));
    }
    let affinity = affinity::read(line, at, &header.titles, name, is_gpu(name))?;
    Ok(Row { device, line, cells, affinity })
}

fn next_cell(
    line: &Line,
    at: usize,
    row: &str,
    column: &str,
    read: usize,
    all: usize,
) -> Result<(Class, usize), MatrixError> {
    let text = line.ahead(at);
    let Some((class, length)) = cell(&text) else {
        let message = format!(
            "row {row} has {read} of {all} cells; expected the cell for {column} (X, NV<links>, PIX, PXB, PHB, NODE, SYS or SOC), found {}",
            line.found(at)
        );
        return Err(line.refuse(at, message));
    };
    match class {
        Class::NvLink(links) if links == 0 || links > MAX_LINKS => {
            Err(line.refuse(at, format!("expected NV1 to NV{MAX_LINKS} for {column}, found {}", line.found(at))))
        }
        Class::NvLink(_) if !(is_gpu(row) && is_gpu(column)) => Err(line.refuse(
            at,
            format!("NVLink joins GPUs; expected a PCIe class between {row} and {column}, found {}", line.found(at)),
        )),
        _ => Ok((class, length)),
    }
}

/// Checks that `X` is on the diagonal and nowhere else, which detects shifted cells.
fn check_diagonal(line: &Line, at: usize, class: Class, row: &str, column: &str) -> Result<(), MatrixError> {
    match (class == Class::Own, row == column) {
        (true, false) => {
            Err(line.refuse(at, format!("expected the class between {row} and {column}, found X (itself)")))
        }
        (false, true) => {
            Err(line.refuse(at, format!("expected X where the row {row} meets its own column, found {class}")))
        }
        _ => Ok(()),
    }
}

/// Checks that both rows of a pair give the same class.
pub(super) fn check_symmetry(rows: &[Row<'_>], header: &Header) -> Result<(), MatrixError> {
    for (index, row) in rows.iter().enumerate() {
        for earlier in &rows[..index] {
            let (here, at) = row.cells[earlier.device];
            let (there, _) = earlier.cells[row.device];
            if here != there {
                let (a, b) = (&header.devices[row.device], &header.devices[earlier.device]);
                let message =
                    format!("{a} to {b} is {here}, but line {} says {there} for {b} to {a}", earlier.line.number);
                return Err(row.line.refuse(at, message));
            }
        }
    }
    Ok(())
}
