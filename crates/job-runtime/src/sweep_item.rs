//! The item of one sweep task: a line of shell words, or a JSON value. Clients validate item files by the same rules.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::value::RawValue;

/// The variable in which a task finds its item.
pub const VARIABLE: &str = "ARES_TASK_ITEM";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub text: String,
    /// The arguments to append to the command.
    pub words: Vec<String>,
}

/// A word of a line, without its quotes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Word {
    pub text: String,
    /// The word's span in the line, including quotes.
    pub at: Range<usize>,
}

impl Item {
    pub fn read(line: &str, is_json: bool) -> Self {
        let whole = || Self { text: line.to_owned(), words: vec![line.to_owned()] };
        match is_json {
            true => of_json(line).unwrap_or_else(whole),
            false => words(line).map_or_else(
                |_| whole(),
                |words| Self { text: line.to_owned(), words: words.into_iter().map(|word| word.text).collect() },
            ),
        }
    }
}

/// A text or number is one word, a list has a word for each element, and `{"lr": 0.1}` is `--lr=0.1`.
/// `false` is passed like any other value: leaving it out would give a program whose default is true the opposite.
fn of_json(text: &str) -> Option<Item> {
    let words = match text.trim_start().chars().next()? {
        '[' => serde_json::from_str::<Vec<&RawValue>>(text).ok()?.into_iter().map(plain).collect(),
        '{' => {
            let option = |(name, value): (String, &RawValue)| match value.get() {
                "null" => None,
                "true" => Some(format!("--{name}")),
                _ => Some(format!("--{name}={}", plain(value))),
            };
            serde_json::from_str::<BTreeMap<String, &RawValue>>(text).ok()?.into_iter().filter_map(option).collect()
        }
        _ => {
            let text = plain(serde_json::from_str::<&RawValue>(text).ok()?);
            return Some(Item { words: vec![text.clone()], text });
        }
    };
    Some(Item { text: text.to_owned(), words })
}

/// A text without its quotes, any other value as it is written.
fn plain(value: &RawValue) -> String {
    serde_json::from_str::<String>(value.get()).unwrap_or_else(|_| value.get().to_owned())
}

/// Splits a line as a shell does, and expands nothing. An error is the place of a quote that is not closed.
pub fn words(line: &str) -> Result<Vec<Word>, usize> {
    let mut words: Vec<Word> = Vec::new();
    let mut quote: Option<(char, usize)> = None;
    let mut is_open = false;
    let mut chars = line.char_indices();
    while let Some((at, c)) = chars.next() {
        if quote.is_none() && c.is_whitespace() {
            is_open = false;
            continue;
        }
        if !is_open {
            words.push(Word { text: String::new(), at: at..at });
            is_open = true;
        }
        let Some(word) = words.last_mut() else { break };
        match (quote, c) {
            (Some((open, _)), _) if c == open => quote = None,
            (Some(('\'', _)), _) => word.text.push(c),
            (_, '\\') => {
                let next = chars.next().map_or('\\', |(_, next)| next);
                if quote.is_some() && !['"', '\\', '$', '`'].contains(&next) {
                    word.text.push(c);
                }
                word.text.push(next);
            }
            (None, '\'' | '"') => quote = Some((c, at)),
            _ => word.text.push(c),
        }
        word.at.end = chars.offset();
    }
    quote.map_or(Ok(words), |(_, at)| Err(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_split_into_words_with_shell_quoting() {
        for (line, wanted) in [
            ("--lr 0.1\t--name 'a b'", vec!["--lr", "0.1", "--name", "a b"]),
            ("a\\ b \"c \\\"d\\\" \\n\" '' e'f'", vec!["a b", "c \"d\" \\n", "", "ef"]),
            ("$HOME #5 *.txt", vec!["$HOME", "#5", "*.txt"]),
            ("Größe=\"ü\" \\", vec!["Größe=ü", "\\"]),
            ("  ", vec![]),
        ] {
            let words = words(line).map(|words| words.into_iter().map(|word| word.text).collect::<Vec<_>>());
            assert_eq!(words, Ok(wanted.into_iter().map(str::to_owned).collect()), "{line}");
        }
        assert_eq!((words("it's"), words("a \"b c")), (Err(2), Err(2)));
        let places: Vec<Range<usize>> = words("ü 'a b'c  d").unwrap().into_iter().map(|word| word.at).collect();
        assert_eq!(places, [0..2, 3..9, 11..12]);
    }

    #[test]
    fn a_json_item_is_converted_to_command_line_arguments() {
        for (json, text, words) in [
            ("\"a b\"", "a b", vec!["a b"]),
            ("1e-4", "1e-4", vec!["1e-4"]),
            ("[\"x\", 0.10, [1]]", "[\"x\", 0.10, [1]]", vec!["x", "0.10", "[1]"]),
            (
                "{\"seed\": 7, \"lr\": 1e-4, \"amp\": true, \"x\": null, \"name\": \"a b\"}",
                "{\"seed\": 7, \"lr\": 1e-4, \"amp\": true, \"x\": null, \"name\": \"a b\"}",
                vec!["--amp", "--lr=1e-4", "--name=a b", "--seed=7"],
            ),
            ("{\"amp\": false}", "{\"amp\": false}", vec!["--amp=false"]),
        ] {
            let wanted = Item { text: text.to_owned(), words: words.into_iter().map(str::to_owned).collect() };
            assert_eq!(Item::read(json, true), wanted, "{json}");
        }
        assert_eq!(Item::read("it's", false).words, ["it's"]);
    }
}
