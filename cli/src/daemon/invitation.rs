//! The invitation argument of `ares setup` and `ares join`. A file or stdin keeps it out of the process list, the shell's
//! history and sudo's log.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};

use client::exit::Failure;
use proto::Secret;
use trust::Invitation;

const MAX_BYTES: u64 = 4_096;

/// Takes an invitation, `@FILE`, or `-` for stdin.
pub(super) fn read(argument: &Secret) -> Result<Invitation, Failure> {
    let text = match (argument.expose(), argument.expose().strip_prefix('@')) {
        ("-", _) => first_line(io::stdin())?,
        (_, Some(path)) => File::open(path)
            .and_then(first_line)
            .map_err(|error| Failure::usage(format!("cannot read the invitation from {path:?}: {error}")))?,
        (text, None) => text.to_owned(),
    };
    text.parse::<Invitation>().map_err(Failure::usage)
}

fn first_line(source: impl Read) -> io::Result<String> {
    let mut line = String::new();
    BufReader::new(source.take(MAX_BYTES)).read_line(&mut line)?;
    Ok(line)
}
