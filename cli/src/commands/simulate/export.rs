//! Writes the files of `--waits` and `--html`.

use std::path::Path;

use client::exit::Failure;

pub(super) fn write_table(path: &Path, rows: impl Iterator<Item = Vec<String>>) -> Result<(), Failure> {
    let unwritten = |error: csv::Error| unwritten(path, &error);
    let mut table = csv::Writer::from_path(path).map_err(unwritten)?;
    for row in rows {
        table.write_record(row).map_err(unwritten)?;
    }
    table.flush().map_err(|error| unwritten(error.into()))
}

pub(super) fn write_file(path: &Path, text: &str) -> Result<(), Failure> {
    std::fs::write(path, text).map_err(|error| unwritten(path, &error))
}

fn unwritten(path: &Path, error: &dyn std::fmt::Display) -> Failure {
    Failure::new(client::exit::FAILURE, format!("cannot write {}: {error}", path.display()))
}
