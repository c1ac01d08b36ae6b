//! Reader of `nvidia-smi topo -m` text.
//!
//! ```text
//! text  -> lines without escapes and comments   (text)
//!       -> device names and affinity titles     (header)
//!       -> one row a device: cells, affinities  (rows, cell, tail)
//!       -> the legend of NIC names              (legend)
//!       -> facts                                (facts)
//! ```
//! A matrix has exactly one reading or is refused: text that can't be understood is a [`MatrixError`] with line and
//! column. The reader never guesses, and no text makes it panic. It does not translate classes into bandwidth.

mod affinity;
mod cell;
mod facts;
mod header;
mod legend;
mod rows;
mod text;

use std::path::Path;

pub use cell::Class;
pub use facts::{Facts, Nearest, NicColumn, OrderedMap};
pub use text::MatrixError;

/// Size limit in bytes; a larger file is no matrix of one machine.
const MAX_BYTES: usize = 1 << 20;

/// Why a matrix file could not be read.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("{path}: {source}")]
    Read { path: String, source: std::io::Error },
    #[error("{path}: {source}")]
    Matrix { path: String, source: MatrixError },
}

/// Reads the facts of a matrix.
pub fn parse(text: &str) -> Result<Facts, MatrixError> {
    if text.len() > MAX_BYTES {
        return Err(MatrixError {
            line: 1,
            column: 1,
            message: format!("expected at most {MAX_BYTES} bytes, found {}", text.len()),
        });
    }
    let lines = text::lines(text);
    let header = header::find(&lines)?;
    let (rows, legend_at) = rows::read(&lines, &header)?;
    if rows.is_empty() {
        let line = &lines[header.index];
        return Err(line.refuse(0, "expected rows below this header, found none"));
    }
    rows::check_symmetry(&rows, &header)?;
    rows::check_end(&lines[legend_at..])?;
    let names = legend::read(&lines[legend_at..], &header)?;
    Ok(facts::collect(&header, &rows, &names))
}

/// Reads the facts of a matrix from the bytes of a file: UTF-8, or UTF-16 with a byte-order mark.
pub fn parse_bytes(bytes: &[u8]) -> Result<Facts, MatrixError> {
    parse(&text::decode(bytes))
}

/// Reads the facts of a matrix file.
pub fn read(path: &Path) -> Result<Facts, FileError> {
    let shown = path.display().to_string();
    let bytes = std::fs::read(path).map_err(|source| FileError::Read { path: shown.clone(), source })?;
    parse_bytes(&bytes).map_err(|source| FileError::Matrix { path: shown, source })
}

/// The comment lines (`# ...`) of a matrix file without the `#`. They may name the machine.
pub fn comments(text: &str) -> impl Iterator<Item = &str> {
    text.trim_start_matches('\u{feff}').lines().filter_map(|line| line.strip_prefix('#')).map(str::trim)
}

/// The text of a matrix file, decoded as [`parse_bytes`] does.
pub fn decode(bytes: &[u8]) -> String {
    text::decode(bytes)
}
