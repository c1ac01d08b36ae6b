//! Reads a file as text: unpacks gzip, and recognizes UTF-8 and UTF-16.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};
use flate2::read::MultiGzDecoder;

use crate::exit::{FAILURE, Failure, NOT_FOUND};

/// The first bytes of workbooks: zipped (xlsx, ods) and old ones (xls).
const WORKBOOKS: [&[u8]; 2] = [b"PK\x03\x04", b"\xd0\xcf\x11\xe0"];

/// Most bytes of a file, unpacked.
const MAX_FILE_BYTES: u64 = 2 << 30;
/// Of scripts, job files, sweeps and env files, whose parsers need a multiple of their input.
const MAX_SOURCE_BYTES: u64 = 16 << 20;

/// A file's text; gzip is recognized by its first bytes.
pub fn text(path: &Path) -> Result<String, Failure> {
    valid(&path.display().to_string(), &bytes(path, MAX_FILE_BYTES)?)
}

/// Like [`text`], for a file that describes a job.
pub fn source(path: &Path) -> Result<String, Failure> {
    valid(&path.display().to_string(), &bytes(path, MAX_SOURCE_BYTES)?)
}

fn check_size(name: impl std::fmt::Display, bytes: &[u8], limit: u64) -> Result<(), Failure> {
    if bytes.len() as u64 <= limit {
        return Ok(());
    }
    Err(Failure::usage(format!("{name} is larger than {} MiB", limit >> 20)).advise("split or shorten it"))
}

/// The text that is piped to this command.
pub fn piped() -> Result<String, Failure> {
    read_text("stdin", std::io::stdin().lock())
}

/// The text of an open file. `name` is used in errors.
pub fn read_text(name: &str, reader: impl Read) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    reader.take(MAX_SOURCE_BYTES + 1).read_to_end(&mut bytes)?;
    check_size(name, &bytes, MAX_SOURCE_BYTES)?;
    valid(name, &bytes)
}

fn valid(name: &str, bytes: &[u8]) -> Result<String, Failure> {
    decoded(bytes).map_err(|(line, text)| {
        Failure::usage(format!("{name}, line {line}: {text:?} is not UTF-8"))
            .advise("save the file as UTF-8 (spreadsheets call it CSV UTF-8)")
    })
}

/// Reads a program's output lossily, since truncated names may leave invalid characters.
pub fn printed(path: &Path) -> Result<String, Failure> {
    let bytes = bytes(path, MAX_FILE_BYTES)?;
    match encoding(&bytes) {
        // Without a copy, since a log is large.
        (encoding, 0) if encoding == UTF_8 => {
            Ok(String::from_utf8(bytes).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
        }
        _ => Ok(decode_lossy(&bytes)),
    }
}

/// Decodes UTF-8 or UTF-16, and replaces what is invalid.
pub fn decode_lossy(bytes: &[u8]) -> String {
    let (encoding, mark) = encoding(bytes);
    encoding.decode_without_bom_handling(&bytes[mark..]).0.into_owned()
}

fn bytes(path: &Path, limit: u64) -> Result<Vec<u8>, Failure> {
    let unread = |error: std::io::Error| {
        let code = if error.kind() == std::io::ErrorKind::NotFound { NOT_FOUND } else { FAILURE };
        Failure::new(code, format!("cannot read {}: {error}", path.display()))
    };
    let mut bytes = Vec::new();
    File::open(path).and_then(|file| file.take(limit + 1).read_to_end(&mut bytes)).map_err(unread)?;
    if bytes.starts_with(&[0x1f, 0x8b]) {
        let mut unpacked = Vec::new();
        MultiGzDecoder::new(bytes.as_slice()).take(limit + 1).read_to_end(&mut unpacked).map_err(unread)?;
        bytes = unpacked;
    }
    check_size(path.display(), &bytes, limit)?;
    if WORKBOOKS.iter().any(|begin| bytes.starts_with(begin)) {
        return Err(Failure::usage(format!("{} is a spreadsheet workbook, not a text table", path.display()))
            .advise("save the sheet as CSV and use that file"));
    }
    Ok(bytes)
}

/// The text, or the first line that is invalid in the encoding.
fn decoded(bytes: &[u8]) -> Result<String, (usize, String)> {
    let (encoding, mark) = encoding(bytes);
    let bytes = &bytes[mark..];
    if let Some(text) = encoding.decode_without_bom_handling_and_without_replacement(bytes) {
        return Ok(text.into_owned());
    }
    let (text, _) = encoding.decode_without_bom_handling(bytes);
    let wrong = text.lines().enumerate().find(|(_, line)| line.contains(char::REPLACEMENT_CHARACTER));
    Err(wrong.map_or((1, String::new()), |(at, line)| (at + 1, line.chars().take(80).collect())))
}

/// The encoding, and the length of the byte order mark.
fn encoding(bytes: &[u8]) -> (&'static Encoding, usize) {
    Encoding::for_bom(bytes).unwrap_or((unmarked(bytes), 0))
}

/// The encoding without a byte order mark. A table begins with an ASCII character, so a zero byte beside it means
/// UTF-16.
fn unmarked(bytes: &[u8]) -> &'static Encoding {
    match bytes {
        [0, low, ..] if *low != 0 => UTF_16BE,
        [low, 0, ..] if *low != 0 => UTF_16LE,
        _ => UTF_8,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_are_decoded_and_other_encodings_rejected() {
        let utf16 = |order: fn(u16) -> [u8; 2], text: &str| text.encode_utf16().flat_map(order).collect::<Vec<u8>>();
        let text = "id,tenant\na,Jürgen\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [
            text.as_bytes().to_vec(),
            marked.as_bytes().to_vec(),
            utf16(u16::to_le_bytes, &marked),
            utf16(u16::to_be_bytes, &marked),
            utf16(u16::to_le_bytes, text),
        ] {
            assert_eq!(decoded(&bytes), Ok(text.to_owned()));
        }
        assert_eq!(decoded(b"id,tenant\na,J\xfcrgen\n"), Err((2, "a,J\u{fffd}rgen".to_owned())));
    }

    #[test]
    fn endless_input_is_refused() {
        assert!(read_text("stdin", std::io::repeat(b'a')).is_err());
        assert!(source(Path::new("/dev/zero")).is_err());
    }
}
