//! The wire formats of PMI-1 (`cmd=get key=a`, one message a line) and PMI-2 (a length of six characters, then
//! `cmd=kvs-get;key=a;` with literal semicolons doubled).

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};

const MAX_LINE_BYTES: u64 = 64 << 10;

pub type Fields = BTreeMap<String, String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    One,
    Two,
}

/// Reads a message of either version. Returns `None` at the end of the stream.
pub fn read(from: &mut impl BufRead) -> io::Result<Option<(Version, Fields)>> {
    let Some(first) = from.fill_buf()?.first() else { return Ok(None) };
    if first.is_ascii_alphabetic() {
        let mut line = String::new();
        from.take(MAX_LINE_BYTES).read_line(&mut line)?;
        let line = line.strip_suffix('\n').ok_or_else(|| invalid("unterminated line"))?;
        // A value comes last, and may contain spaces.
        let (head, value) = line.split_at(line.find(" value=").unwrap_or(line.len()));
        return Ok(Some((Version::One, head.split(' ').chain([value.trim_start()]).filter_map(field).collect())));
    }
    let mut length = [0; 6];
    from.read_exact(&mut length)?;
    let mut body = vec![0; String::from_utf8_lossy(&length).trim().parse().map_err(|_| invalid("invalid length"))?];
    from.read_exact(&mut body)?;
    let body = String::from_utf8(body).map_err(|_| invalid("invalid UTF-8"))?;
    // Fields are C strings, so NUL is free to stand for a literal semicolon.
    let fields = body.replace(";;", "\0").split(';').filter_map(|pair| field(&pair.replace('\0', ";"))).collect();
    Ok(Some((Version::Two, fields)))
}

fn field(pair: &str) -> Option<(String, String)> {
    pair.split_once('=').map(|(key, value)| (key.to_owned(), value.to_owned()))
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

pub fn encode(version: Version, fields: &[(&str, &str)]) -> String {
    let pairs = fields.iter().map(|(key, value)| format!("{key}={value}"));
    match version {
        Version::One => pairs.collect::<Vec<_>>().join(" ") + "\n",
        Version::Two => {
            let body: String = pairs.map(|pair| pair.replace(';', ";;") + ";").collect();
            format!("{:<6}{body}", body.len())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_pmi_messages_round_trip_unless_truncated() {
        for value in crate::fuzz_tests::random_texts(&[";", "=", " ", "a", "é", "7", " value="]) {
            for version in [Version::One, Version::Two] {
                let message = encode(version, &[("cmd", "put"), ("value", &value)]).into_bytes();
                let fields = Fields::from([("cmd".into(), "put".into()), ("value".into(), value.clone())]);
                assert_eq!(read(&mut &message[..]).expect("a message"), Some((version, fields)));
                assert!(read(&mut &message[..message.len() - 1]).is_err(), "{value:?}");
            }
        }
    }
}
