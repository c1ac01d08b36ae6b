//! `ares man`: the manual's pages, made from the help of the commands.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Command, CommandFactory};
use clap_mangen::Man;
use client::exit::Outcome;

use super::help_topics::{ENVIRONMENT, EXIT_CODES};
use crate::Cli;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Directory to write the man pages to
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub fn run(args: Args) -> Outcome {
    fs::create_dir_all(&args.dir)?;
    let mut command = Cli::command();
    command.build();
    write(&command, &args.dir)?;
    let mut topics = Vec::new();
    section(&mut topics, "EXIT STATUS", EXIT_CODES)?;
    section(&mut topics, "ENVIRONMENT", ENVIRONMENT)?;
    fs::File::options().append(true).open(args.dir.join("ares.1"))?.write_all(&topics)?;
    Ok(ExitCode::SUCCESS)
}

/// Writes the page of a command, and those of the commands below it.
fn write(command: &Command, dir: &Path) -> io::Result<()> {
    let below: Vec<&Command> = command.get_subcommands().filter(|below| !below.is_hide_set()).collect();
    below.iter().try_for_each(|below| write(below, dir))?;
    let man = Man::new(command.clone()).source(concat!("ares ", env!("CARGO_PKG_VERSION"))).manual("Ares");
    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    man.render_description_section(&mut page)?;
    man.render_options_section(&mut page)?;
    if !below.is_empty() {
        man.render_subcommands_section(&mut page)?;
    }
    if let Some(notes) = command.get_after_help() {
        section(&mut page, "NOTES", &notes.to_string())?;
    }
    fs::write(dir.join(man.get_filename()), page)
}

/// A text whose lines stay as they are: examples and tables.
fn section(page: &mut Vec<u8>, head: &str, text: &str) -> io::Result<()> {
    writeln!(page, ".SH {head}\n.nf")?;
    for line in text.lines() {
        let line = line.replace('\\', "\\e").replace('-', "\\-");
        // roff would read such a line as a request.
        let guard = if line.starts_with(['.', '\'']) { "\\&" } else { "" };
        writeln!(page, "{guard}{line}")?;
    }
    writeln!(page, ".fi")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_visible_command_has_a_man_page() {
        let dir = tempfile::tempdir().expect("a directory");
        let pages = dir.path().join("man1");
        assert!(run(Args { dir: pages.clone() }).is_ok());
        let page = |name: &str| fs::read_to_string(pages.join(name)).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(page("ares.1").contains("EXIT STATUS") && page("ares.1").contains("ARES_SERVER"));
        assert!(page("ares-service-token-create.1").contains(".TH ares"));
        let agent = page("ares-agent.1");
        assert!(agent.contains("containment") && agent.contains(".SH NOTES\n.nf\nGPUS:"), "{agent}");
        assert!(!pages.join("ares-complete.1").exists(), "it is hidden");
    }
}
