//! A job's attached script and array inputs, and its output files.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;

/// Rarely used parts of a [`Body`](crate::record::Body), kept apart so that most bodies stay small.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachments {
    /// A script whose path on the node replaces the first word of the command, which is its name; empty = none.
    pub script: String,
    /// Inputs of an array's tasks: one line per index, from 0; empty = none.
    pub items: String,
    /// The items are JSON, not words as in a shell.
    pub json_items: bool,
    /// Absolute path patterns of the user's output files; empty = output goes to the job's log.
    pub stdout: String,
    pub stderr: String,
    /// Even the first attempt appends to the output files.
    pub appends: bool,
    /// The name that the job's processes find in their environment; empty = the job's name.
    pub known_as: String,
    /// The command runs as rank 0 alone, and the job ends with it; the other ranks hold their nodes for its steps.
    pub once: bool,
    /// Also sets Slurm's environment variables.
    pub slurm: bool,
    #[serde(with = "Extension::<91>")]
    pub mail: Mail,
}

/// The mail that a job asks for; the default is none. `mail` has the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mail {
    pub types: BTreeSet<MailType>,
    /// Comma-separated addresses; empty = the name of the job's user.
    pub to: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MailType {
    /// The job got its first lease.
    Begin,
    /// It ended in any way.
    End,
    /// It ended otherwise than by success or by a user's cancel.
    Fail,
    /// It ended by its time limit.
    TimeLimit,
}

impl Attachments {
    /// Bytes of user text, which the limits count.
    pub fn size(&self) -> usize {
        let Self { script, items, json_items: _, stdout, stderr, appends: _, known_as, once: _, slurm: _, mail } = self;
        [script, items, stdout, stderr, known_as, &mail.to].iter().map(|text| text.len()).sum()
    }

    /// The input item of the task with this index.
    pub fn item(&self, index: u32) -> Option<&str> {
        self.items.split('\n').nth(usize::try_from(index).ok()?).filter(|item| !item.is_empty())
    }
}
