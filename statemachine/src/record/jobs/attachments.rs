//! What comes with a job's command from files of its user, and the files that take its output.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;

/// Rarely used parts of a [`Body`](crate::record::Body), kept apart so that most bodies stay small.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachments {
    /// A script whose path on the machine replaces the first word of the command, which is its name; empty = none.
    pub script: String,
    /// What the tasks of an array are about: a line for each index from 0 on; empty = none.
    pub items: String,
    /// The items are JSON, not words as in a shell.
    pub json_items: bool,
    /// Patterns of absolute paths: files of the user that take the output of ranks; empty = the log takes it.
    pub stdout: String,
    pub stderr: String,
    /// The first attempt adds to these files, too.
    pub appends: bool,
    /// The name that the job's processes find in their environment; empty = the job's name.
    pub known_as: String,
    /// The command runs as rank 0 alone, and the job ends with it; the other ranks hold their machines for its steps.
    pub once: bool,
    /// The job's processes find Slurm's variables, too.
    pub slurm: bool,
    #[serde(with = "Extension::<91>")]
    pub mail: Mail,
}

/// The mail that a job asks for; the default is none. `mail` has the rules.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mail {
    pub types: BTreeSet<MailType>,
    /// Addresses with commas between them; empty = the name of the job's user.
    pub to: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MailType {
    /// The job got its first machines.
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

    /// What the task with this index is about.
    pub fn item(&self, index: u32) -> Option<&str> {
        self.items.split('\n').nth(usize::try_from(index).ok()?).filter(|item| !item.is_empty())
    }
}
