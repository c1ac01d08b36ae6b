//! The framing of messages between srun and its helper processes: a line of JSON, then a binary payload.

use std::io::{self, BufRead, Read, Write};

use serde::Serialize;
use serde::de::DeserializeOwned;

const MAX_HEADER_BYTES: u64 = 64 << 20;
const MAX_PAYLOAD_BYTES: usize = 1 << 30;

pub fn write(mut to: impl Write, message: &impl Serialize, payload: &[u8]) -> io::Result<()> {
    let header = serde_json::to_vec(&(message, payload.len()))?;
    to.write_all(&[&header[..], b"\n", payload].concat())?;
    to.flush()
}

pub fn read<T: DeserializeOwned>(mut from: impl BufRead) -> io::Result<(T, Vec<u8>)> {
    let (mut header, mut payload) = (String::new(), Vec::new());
    from.by_ref().take(MAX_HEADER_BYTES).read_line(&mut header)?;
    let (message, length): (T, usize) = serde_json::from_str(&header)?;
    if length > MAX_PAYLOAD_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a step message is too large"));
    }
    if from.take(length as u64).read_to_end(&mut payload)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((message, payload))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_frames_round_trip_and_truncated_or_huge_ones_fail() -> io::Result<()> {
        for text in crate::fuzz_tests::random_texts(&["\n", "\"", "]", "é", "\0"]) {
            let (message, mut frame) = (text.clone(), Vec::new());
            write(&mut frame, &message, text.as_bytes())?;
            assert_eq!(read::<String>(&frame[..])?, (message, text.into_bytes()));
            assert!(read::<String>(&frame[..frame.len() - 2]).is_err());
        }
        let huge = read::<String>(&b"[\"Initialized\",2000000000]\n"[..]);
        assert!(huge.is_err_and(|error| error.kind() == io::ErrorKind::InvalidData));
        Ok(())
    }
}
