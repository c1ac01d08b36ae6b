//! Builds rules from a line such as `debug when.class=debug require.time-limit=..30m per-user.gpus=2`.
#![allow(dead_code, reason = "tests of several crates use their part")]

use statemachine::command::{ApplySite, Command, Site};
use statemachine::record::{Bounds, Rule};
use statemachine::rules::entries::{Setting, Value};

pub fn rule(line: &str) -> Rule {
    let mut words = line.split_whitespace();
    let name = words.next().expect("a name").to_owned();
    Rule::from_settings(name, String::new(), words.map(setting).collect()).expect("a valid rule")
}

/// The command that replaces the site's rules with these.
pub fn set_rules(lines: &[&str]) -> Command {
    let site = Site { rules: Some(lines.iter().map(|line| rule(line)).collect()), ..Site::default() };
    Command::ApplySite(Box::new(ApplySite { site, ..ApplySite::default() }))
}

fn setting(word: &str) -> Setting {
    let (path, text) = word.split_once('=').expect("KEY=VALUE");
    let (table, key) = path.split_once('.').expect("TABLE.KEY");
    let value = if text.starts_with(|first: char| first.is_ascii_digit() || first == '.') {
        let (least, most) = text.split_once("..").unwrap_or((text, text));
        Value::Number(Bounds { least: number(least).unwrap_or(0), most: number(most).unwrap_or(u64::MAX) })
    } else {
        Value::Names(text.split(',').map(str::to_owned).collect())
    };
    Setting { table: table.to_owned(), key: key.to_owned(), value }
}

fn number(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(char::is_alphabetic);
    let unit = match &text[digits.len()..] {
        "m" => 60_000,
        "h" => 3_600_000,
        "G" => 1_024,
        _ => 1,
    };
    Some(digits.parse::<u64>().ok()? * unit)
}
