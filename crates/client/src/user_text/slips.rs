//! Names the cause of a syntax error in a file as people save it: pasted from a page, printed by Python, or exported from
//! a spreadsheet. The parsers themselves say only what they expected.

use super::excerpt::Source;
use crate::exit::Failure;

const CSV_TO_JSON: &str =
    "python3 -c 'import csv, json, sys; json.dump(list(csv.DictReader(sys.stdin)), sys.stdout)' <FILE";

/// What any format may suffer from. `at` is where its parser gave up.
pub fn in_text(source: &Source, at: usize) -> Option<Failure> {
    let text = source.text.as_str();
    let at = text.floor_char_boundary(at.min(text.len()));
    let start = text[..at].rfind('\n').map_or(0, |end| end + 1);
    let line = text[start..].lines().next().unwrap_or_default();
    if line.trim_start().starts_with("```") {
        let failure = source.error_at(&(start..start + line.len()), "this is a Markdown code fence");
        return Some(failure.advise("remove the lines with ```"));
    }
    let (offset, stray) = outside_strings(line).find(|(_, letter)| describe(*letter).is_some())?;
    let (what, advice) = describe(stray)?;
    let span = start + offset..start + offset + stray.len_utf8();
    Some(source.error_at(&span, format!("this is {what} (U+{:04X})", u32::from(stray))).advise(advice))
}

/// The characters of a line before any comment, except for those between straight quotes.
fn outside_strings(line: &str) -> impl Iterator<Item = (usize, char)> {
    let (mut quote, mut is_escaped) = (None, false);
    let outside = line.char_indices().filter(move |&(_, letter)| {
        let was_outside = quote.is_none();
        match quote {
            Some(open) if letter == open && !is_escaped => quote = None,
            None if letter == '"' || letter == '\'' => quote = Some(letter),
            _ => {}
        }
        is_escaped = quote == Some('"') && letter == '\\' && !is_escaped;
        was_outside
    });
    outside.take_while(|(_, letter)| *letter != '#')
}

fn describe(letter: char) -> Option<(&'static str, &'static str)> {
    Some(match letter {
        '\u{a0}' | '\u{202f}' => ("a no-break space", "replace it with a plain space"),
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => ("an invisible character", "delete it"),
        '\u{2018}'..='\u{201f}' | '«' | '»' => ("a typographic quote", "use straight quotes: \""),
        '\u{2013}' | '\u{2014}' | '\u{2212}' => ("a long dash", "replace it with -"),
        _ if letter.is_whitespace() && !letter.is_ascii() => ("a special space", "replace it with a plain space"),
        _ => return None,
    })
}

pub fn in_json(source: &Source, at: usize) -> Option<Failure> {
    in_text(source, at).or_else(|| other_format(source)).or_else(|| json_syntax(source, at))
}

fn other_format(source: &Source) -> Option<Failure> {
    let (name, first) = (&source.name, source.text.trim_start().lines().next()?);
    let has_extension = |all: [&str; 2]| all.iter().any(|extension| name.to_lowercase().ends_with(extension));
    if first.starts_with(['[', '{']) {
        return None;
    }
    if has_extension([".csv", ".tsv"]) || first.contains([',', ';', '\t']) && !first.starts_with(['#', '/', '-']) {
        return Some(
            Failure::usage(format!("{name} is a table, not JSON"))
                .advise(format!("convert comma-separated values with {CSV_TO_JSON} and pass the result")),
        );
    }
    if has_extension([".yaml", ".yml"]) || first.starts_with("- ") || first == "---" {
        return Some(Failure::usage(format!("{name} is YAML, not JSON")).advise("convert it to a JSON list"));
    }
    first.starts_with("--").then(|| Failure::usage(format!("{name} has arguments, not JSON")).advise("use --each-line"))
}

fn json_syntax(source: &Source, at: usize) -> Option<Failure> {
    let text = source.text.as_str();
    // The parser may be within a word when it gives up.
    let at = text[..text.floor_char_boundary(at.min(text.len()))].trim_end_matches(char::is_alphabetic).len();
    let (before, rest) = text.split_at(at);
    let word = rest.split(|letter: char| !letter.is_alphabetic()).next().unwrap_or_default();
    let (span, what, advice) = match word.to_lowercase().as_str() {
        "nan" | "inf" | "infinity" => {
            (at..at + word.len(), format!("JSON has no {word}"), "put it in quotes, or use null")
        }
        "true" | "false" | "none" if word.starts_with(char::is_uppercase) => {
            (at..at + word.len(), format!("{word} is Python, not JSON"), "write the file with json.dump")
        }
        _ if rest.starts_with(['#', '/']) => (at..at + 1, "JSON has no comments".to_owned(), "remove it"),
        _ if rest.starts_with('\'') => {
            (at..at + 1, "JSON has no single quotes".to_owned(), "use \", or write the file with json.dump")
        }
        _ if rest.starts_with([']', '}']) && before.trim_end().ends_with(',') => {
            let comma = before.trim_end().len() - 1;
            (comma..comma + 1, "JSON allows no comma after the last element".to_owned(), "remove it")
        }
        _ => return None,
    };
    Some(source.error_at(&span, what).advise(advice))
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use rand::prelude::*;

    use super::*;
    use crate::config;
    use crate::job::sweep::parse_json;

    fn source(text: &str) -> Source {
        Source { name: "f".into(), text: text.into() }
    }

    #[test]
    fn json_and_toml_syntax_errors_name_the_likely_cause() {
        let json = [
            "[{\"lr\": NaN}]",
            "[{\"lr\": -Infinity}]",
            "[{\"lr\": nan}]",
            "[{\"amp\": True}]",
            "[{'lr': 1}]",
            "[{\"lr\": 1},\n]",
            "[{\"lr\": 1,}]",
            "[\n// small\n{\"lr\": 1}]",
            "```json\n[1]\n```",
            "[{\u{201c}lr\u{201d}: 1}]",
            "name,lr\na,1",
            "- lr: 1",
            "--lr 1",
            "[\"a\u{a0}b\" 1]",
        ];
        let toml =
            ["gpus\u{a0}= 1", "gpus =\u{a0}1", "name = \u{201c}a\u{201d}", "```toml\ngpus = 1", "\u{200b}gpus = 1"];
        let json = json.map(|text| parse_json(&source(text)).expect_err(text).message);
        let toml = toml.map(|text| config::parse(&source(text)).err().expect(text).message);
        expect![[r#"
            f, line 1, column 9: JSON has no NaN
            f, line 1, column 10: JSON has no Infinity
            f, line 1, column 9: JSON has no nan
            f, line 1, column 10: True is Python, not JSON
            f, line 1, column 3: JSON has no single quotes
            f, line 1, column 11: JSON allows no comma after the last element
            f, line 1, column 10: JSON allows no comma after the last element
            f, line 2, column 1: JSON has no comments
            f, line 1, column 1: this is a Markdown code fence
            f, line 1, column 3: this is a typographic quote (U+201C)
            f is a table, not JSON
            f is YAML, not JSON
            f has arguments, not JSON
            f, line 1, column 8: expected `,` or `]`
            f, line 1, column 5: this is a no-break space (U+00A0)
            f, line 1, column 7: this is a no-break space (U+00A0)
            f, line 1, column 8: this is a typographic quote (U+201C)
            f, line 1, column 1: this is a Markdown code fence
            f, line 1, column 1: this is an invisible character (U+200B)"#]]
        .assert_eq(&[json.join("\n"), toml.join("\n")].join("\n"));
    }

    #[test]
    fn json_error_diagnosis_never_panics_on_random_input() {
        const PIECES: [&str; 14] =
            ["NaN", "\u{a0}", "\u{201c}", "\"", "'", "\\", "\n", ",", "]", "[", "```", "#", "ü", "İ"];
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..10_000 {
            let text: String = (0..rng.random_range(0..8)).map(|_| *PIECES.choose(&mut rng).unwrap()).collect();
            let failure = in_json(&source(&text), rng.random_range(0..text.len() + 3));
            assert!(failure.is_none_or(|failure| failure.message.starts_with('f') && !failure.advice.is_empty()));
        }
    }
}
