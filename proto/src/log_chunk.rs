//! Splits job output into lines with their times.

use crate::v1::{LogChunk, OutputLine};

impl LogChunk {
    /// The data, split after each line feed and carriage return, with the time of each first byte (0 if unknown).
    pub fn timed_segments(&self) -> impl Iterator<Item = (i64, &[u8])> {
        let mut offset = self.offset;
        self.data.split_inclusive(|byte| b"\r\n".contains(byte)).map(move |segment| {
            let earlier = &self.times[..self.times.partition_point(|time| time.offset <= offset)];
            offset = offset.saturating_add(segment.len() as u64);
            (earlier.last().map_or(0, |time| time.unix_ms), segment)
        })
    }

    /// The lines that are not blank.
    pub fn lines(&self) -> Vec<OutputLine> {
        let lines = self.timed_segments().map(|(unix_ms, bytes)| {
            // The dropped middle of a log reads as zeros.
            OutputLine { unix_ms, text: String::from_utf8_lossy(bytes).trim_end().replace('\0', "") }
        });
        lines.filter(|line| !line.text.is_empty()).collect()
    }
}
