//! The options and output loops that all Slurm commands share.

use std::process::ExitCode;
use std::time::Duration;

use crate::error::SlurmError;
use crate::format::times::moment;
use crate::options::getopt::{Arity, Line, Opt, Support, opt};

/// With a newer version, some clients would request newer features.
pub const VERSION: &str = "slurm 23.02.0";

/// Options of every program.
pub const COMMON: &[Opt] = &[
    opt("help", '\0', Arity::Nothing, Support::Yes),
    opt("usage", '\0', Arity::Nothing, Support::Yes),
    opt("version", 'V', Arity::Nothing, Support::Yes),
    opt("verbose", 'v', Arity::Nothing, Support::Idle),
];

/// Prints lines of `format`, many with each write. Their values are escaped; the caller's own delimiters and colours stay.
pub fn print_all(lines: &[String]) {
    lines.chunks(1_024).for_each(|some| client::output::data_line(some.join("\n")));
}

/// Prints lines once, or again and again with `--iterate`.
pub fn print_each_time(
    line: &Line,
    lines: impl Fn() -> Result<Vec<String>, SlurmError>,
) -> Result<ExitCode, SlurmError> {
    let every = line.number("iterate")?;
    loop {
        if every.is_some() && !line.has("json") {
            println!("{}", moment(jiff::Timestamp::now().as_millisecond(), ""));
        }
        print_all(&lines()?);
        let Some(every) = every else { return Ok(ExitCode::SUCCESS) };
        std::thread::sleep(Duration::from_secs(every.max(1).into()));
    }
}
