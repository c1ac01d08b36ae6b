//! Random files: each is read for what was written there, or refused with a mark below the mistake.

use std::fs;

use rand::prelude::*;

use super::parse::JobFile;
use crate::exit::Failure;
use crate::job_sources::directives::parse_directives;
use crate::job_sources::script_lines::{Mark, directive_words};
use crate::output::humanize::quoted;
use crate::user_text::excerpt::Source;

/// A form of an option in a line, and the option of Ares that it stands for.
const FORMS: [(&str, &str); 7] = [
    ("--name=", "--name"),
    ("-J", "--name"),
    ("-D ", "--chdir"),
    ("--tenant ", "--tenant"),
    ("--constraint=", "--constraint"),
    ("--output ", "--stdout"),
    ("-o", "--stdout"),
];
/// Parts of values, with all that means something in a line.
const PIECES: [&str; 14] = ["a", "B7", " ", "#", " # ", "'", "\"", "\\", "$x", "`", "=", "-", "ü", "\u{a0}"];
/// What is put into files by mistake.
const BREAKS: [&str; 16] =
    ["'", "\"", "\\", "\n", "\r", "#", "=", ",", "[", "]", "-", ":", "{", "9999999999", "é", "\n#ARES "];

/// A script, and the options of Ares that its lines stand for.
fn draw(rng: &mut StdRng) -> (String, Vec<String>) {
    let (mut text, mut wanted) = ("#!/bin/sh".to_owned(), Vec::new());
    let mut options = ["--name", "--chdir", "--tenant", "--constraint", "--stdout"];
    options.shuffle(rng);
    for ours in options {
        let forms: Vec<_> = FORMS.iter().filter(|(.., option)| *option == ours).collect();
        let (form, _) = *forms[rng.random_range(0..forms.len())];
        let pieces = rng.random_range(0..6);
        let value: String =
            std::iter::once("x").chain((0..pieces).map(|_| PIECES[rng.random_range(0..PIECES.len())])).collect();
        text += &match rng.random_range(0..4) {
            0 | 1 if !wanted.is_empty() => "\t".to_owned(),
            0 => "  # it's\n\n#ARES ".to_owned(),
            _ => "\n#ARES\t".to_owned(),
        };
        text += &format!("{form}{}", quoted([&value]));
        wanted.push(format!("{ours}={value}"));
    }
    (text + "\ntrue\n", wanted)
}

/// The text as different editors save it.
fn saved(text: &str, rng: &mut StdRng) -> Vec<u8> {
    let text = text.replace('\n', ["\n", "\r\n", "\r"][rng.random_range(0..3)]);
    let marked = format!("\u{feff}{text}");
    let utf16 = |order: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(order).collect::<Vec<u8>>();
    match rng.random_range(0..4) {
        0 => text.into_bytes(),
        1 => marked.as_bytes().to_vec(),
        2 => utf16(u16::to_le_bytes),
        _ => utf16(u16::to_be_bytes),
    }
}

/// The text with a few mistakes.
fn broken(mut text: String, rng: &mut StdRng) -> String {
    for _ in 0..1 + rng.random_range(0..5) {
        let from = text.floor_char_boundary(rng.random_range(0..=text.len()));
        let until = text.floor_char_boundary((from + rng.random_range(0..12)).min(text.len())).max(from);
        text.replace_range(from..until, BREAKS[rng.random_range(0..BREAKS.len())]);
    }
    text
}

/// A refusal shows the place.
fn judge<T>(read: Result<T, Failure>, seed: u64, text: &str) {
    if let Err(Failure { message, excerpt, .. }) = read {
        assert!(message.contains(", line ") && excerpt.contains('^'), "seed {seed}: {message}\n{excerpt}\n{text}");
    }
}

#[test]
fn random_directives_parse_to_the_expected_options_in_any_encoding() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("job.sh");
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (text, mut wanted) = draw(&mut rng);
        fs::write(&path, saved(&text, &mut rng)).expect("a file");
        let source = Source::read(&path.display().to_string()).unwrap_or_else(|refusal| panic!("{seed}: {refusal:?}"));
        assert_eq!(source.text, text, "seed {seed}");
        let found = parse_directives(&source).unwrap_or_else(|refusal| panic!("seed {seed}: {refusal:?}\n{text}"));
        let mut words: Vec<String> = found.into_iter().flat_map(|wish| wish.words).collect();
        words.sort();
        wanted.sort();
        assert_eq!(words, wanted, "seed {seed}:\n{text}");
    }
}

#[test]
fn corrupted_scripts_and_job_files_never_panic_the_parser() {
    const LINES: &str = "#!/bin/sh\n#SBATCH --gres=gpu:a100:2(S:0),x:1 -n 4 --mem-per-cpu=2G -w n[01-03],m1 --nodes=2-4\n\
                         #SBATCH --time=1-2:3 --signal=B:USR1@60 --export=ALL,A=1 --cpus-per-task 3\n";
    const FILE: &str = "gpus = 4\nenv = { LR = 0.1 }\nretry_on = [1, 75]\nhold = true\ncommand = [\"a\", 'b c']\n";
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("job.toml");
    for seed in 0..300 {
        let mut rng = StdRng::seed_from_u64(seed);
        let text = broken(draw(&mut rng).0.replacen("#!/bin/sh\n", LINES, 1), &mut rng);
        let source = Source { name: "job.sh".into(), text: text.clone() };
        judge(parse_directives(&source), seed, &text);
        judge(directive_words(&source, Mark::Slurm), seed, &text);
        let text = broken(FILE.to_owned(), &mut rng);
        fs::write(&path, &text).expect("a file");
        judge(JobFile::read(&path.display().to_string()), seed, &text);
    }
}
