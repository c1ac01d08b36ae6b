//! The messages between srun and its step daemons. A frame is a line of JSON and a binary payload. The two ends may be
//! of different releases, so fields and variants can only be added.

use std::collections::BTreeSet;
use std::io::{self, BufRead, Read, Write};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::container::Options;
use crate::mpi::{Mpi, World};

const MAX_HEADER_BYTES: u64 = 64 << 20;
const MAX_PAYLOAD_BYTES: usize = 1 << 30;

/// The first frame to a daemon.
#[derive(Serialize, Deserialize)]
pub struct Setup {
    pub world: World,
    /// The daemon's index in the world's nodes.
    pub node: usize,
    pub mpi: Option<Mpi>,
    pub container: Option<Options>,
}

/// The participants of a fence.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Group {
    /// All tasks, through PMI.
    Pmi,
    /// All tasks, through PMIx.
    Pmix,
    Ranks(BTreeSet<u32>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// The node's tasks can start, with `wrapper` before their command.
    Ready { wrapper: Vec<String>, warning: Option<String> },
    /// A task has begun to use MPI.
    Initialized,
    /// A task has exited without using MPI.
    NeverInitialized { rank: u32 },
    /// The group's tasks on this node have arrived. The response has the payloads of all its nodes.
    Fence { id: u32, group: Group },
    /// Requests the PMIx data of a task.
    Lookup { id: u32, rank: u32 },
    /// `status` is a PMIx status.
    Response { id: u32, status: i32 },
    /// Kills all tasks of the step.
    Abort { code: u8, reason: String },
}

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
        for text in crate::stepd::random_texts(&["\n", "\"", "]", "é", "\0"]) {
            let (message, mut frame) = (Message::Abort { code: 1, reason: text.clone() }, Vec::new());
            write(&mut frame, &message, text.as_bytes())?;
            assert_eq!(read::<Message>(&frame[..])?, (message, text.into_bytes()));
            assert!(read::<Message>(&frame[..frame.len() - 2]).is_err());
        }
        let huge = read::<Message>(&b"[\"Initialized\",2000000000]\n"[..]);
        assert!(huge.is_err_and(|error| error.kind() == io::ErrorKind::InvalidData));
        Ok(())
    }
}
