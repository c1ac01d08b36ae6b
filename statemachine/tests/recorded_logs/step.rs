//! One line of a recorded log.

use statemachine::State;
use statemachine::record::LogPosition;
use statemachine::settings::Settings;
use statemachine::storage::codec;

#[derive(Clone, Debug)]
pub enum Step {
    /// A log begins with a new cluster.
    New { cluster: [u8; 16], settings: Box<Settings> },
    /// An entry, in the bytes of the Raft log.
    Entry(Vec<u8>),
    /// A change of leader affects the clock.
    Applied(LogPosition),
}

impl Step {
    pub fn parse(line: &str) -> Self {
        let words: Vec<&str> = line.split(' ').collect();
        match words[..] {
            ["new", cluster, settings] => Self::New {
                cluster: bytes_of(cluster).try_into().expect("16 bytes"),
                settings: codec::decode_record(&bytes_of(settings)).expect("the settings decode"),
            },
            ["entry", bytes] => Self::Entry(bytes_of(bytes)),
            ["applied", term, leader, index] => {
                Self::Applied(LogPosition { term: number(term), leader: number(leader), index: number(index) })
            }
            _ => panic!("not a step: {line}"),
        }
    }

    pub fn to_line(&self) -> String {
        match self {
            Self::New { cluster, settings } => {
                let mut bytes = Vec::new();
                codec::canonical(settings, &mut bytes);
                format!("new {} {}", hex::encode(cluster), hex::encode(bytes))
            }
            Self::Entry(bytes) => format!("entry {}", hex::encode(bytes)),
            Self::Applied(at) => format!("applied {} {} {}", at.term, at.leader, at.index),
        }
    }

    /// The step with its entry decoded, for a test's message.
    pub fn describe(&self) -> String {
        match self {
            Self::Entry(bytes) => format!("{:?}", codec::decode_entry(bytes)),
            other => format!("{other:?}"),
        }
    }

    pub fn apply_to(&self, state: &mut State) {
        match self {
            Self::New { cluster, settings } => *state = State::new(*cluster, Settings::clone(settings)),
            Self::Entry(bytes) => {
                state.apply_logged(codec::read_entry(bytes).expect("the entry decodes")).expect("a known level");
            }
            Self::Applied(at) => state.set_applied(*at),
        }
    }
}

/// A part of the state's digest, which is stored before each step so that a test can name the first one that differs.
pub fn short_digest(state: &mut State) -> String {
    format!("{:08x}", state.digest() as u32)
}

fn bytes_of(word: &str) -> Vec<u8> {
    hex::decode(word).expect("hexadecimal digits")
}

fn number(word: &str) -> u64 {
    word.parse().expect("a number")
}
