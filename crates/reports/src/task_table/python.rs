//! Reads a dict as Python prints it, such as `{'loss': 0.1, 'best': True}`.

use serde_json::{Map, Number, Value};

const MAX_DEPTH: usize = 32;

/// Also accepts a list of one dict, which Lightning's `Trainer.test` returns.
pub(super) fn dict(line: &str) -> Option<Map<String, Value>> {
    let mut parser = Parser { rest: line };
    let value = parser.value(0).filter(|_| line.starts_with(['{', '[']) && parser.rest.trim().is_empty())?;
    let value = match value {
        Value::Array(items) => <[Value; 1]>::try_from(items).ok().map(|[only]| only)?,
        value => value,
    };
    if let Value::Object(entries) = value { Some(entries) } else { None }
}

struct Parser<'a> {
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn value(&mut self, depth: usize) -> Option<Value> {
        if depth > MAX_DEPTH {
            return None;
        }
        if self.skip('{') {
            let entries = self.sequence('}', |parser| parser.entry(depth + 1))?;
            return Some(Value::Object(entries.into_iter().collect()));
        }
        for (open, close) in [('[', ']'), ('(', ')')] {
            if self.skip(open) {
                return self.sequence(close, |parser| parser.value(depth + 1)).map(Value::Array);
            }
        }
        for quote in ['\'', '"'] {
            if self.skip(quote) {
                return self.string(quote).map(Value::String);
            }
        }
        let word = self.word();
        if word.starts_with(char::is_alphabetic) && self.skip('(') { self.wrapped(depth + 1) } else { constant(word) }
    }

    fn entry(&mut self, depth: usize) -> Option<(String, Value)> {
        let name = match self.value(depth)? {
            Value::String(name) => name,
            Value::Number(number) => number.to_string(),
            _ => return None,
        };
        self.skip(':').then_some(())?;
        Some((name, self.value(depth)?))
    }

    /// The items up to `close`. A tuple of one item ends with a comma.
    fn sequence<T>(&mut self, close: char, item: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        let mut items = Vec::new();
        while !self.skip(close) {
            items.push(item(self)?);
            if !self.skip(',') {
                return self.skip(close).then_some(items);
            }
        }
        Some(items)
    }

    /// The value in `np.float64(0.1)` or `tensor(0.1, device='cuda:0')`, from after the opening parenthesis.
    fn wrapped(&mut self, depth: usize) -> Option<Value> {
        let value = self.value(depth)?;
        if self.skip(',') {
            self.word();
            self.skip('=').then_some(())?;
            self.rest = &self.rest[self.rest.find(['(', ')'])?..];
        }
        self.skip(')').then_some(value)
    }

    /// From after the opening quote.
    fn string(&mut self, quote: char) -> Option<String> {
        let mut text = String::new();
        loop {
            match self.next()? {
                '\\' => text.push(self.escaped()?),
                end if end == quote => return Some(text),
                letter => text.push(letter),
            }
        }
    }

    fn escaped(&mut self) -> Option<char> {
        let digits = match self.next()? {
            'n' => return Some('\n'),
            'r' => return Some('\r'),
            't' => return Some('\t'),
            'x' => 2,
            'u' => 4,
            'U' => 8,
            literal => return Some(literal),
        };
        let (hex, rest) = self.rest.split_at_checked(digits)?;
        self.rest = rest;
        // A lone surrogate is no character.
        Some(char::from_u32(u32::from_str_radix(hex, 16).ok()?).unwrap_or(char::REPLACEMENT_CHARACTER))
    }

    /// A name or a number.
    fn word(&mut self) -> &'a str {
        let text = self.rest.trim_start();
        let end = text.find(|letter: char| !letter.is_ascii_alphanumeric() && !"_.+-".contains(letter));
        let (word, rest) = text.split_at(end.unwrap_or(text.len()));
        self.rest = rest;
        word
    }

    fn next(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    /// Skips spaces and `wanted`, if that follows them.
    fn skip(&mut self, wanted: char) -> bool {
        self.rest.trim_start().strip_prefix(wanted).inspect(|rest| self.rest = rest).is_some()
    }
}

/// Numbers that JSON lacks become the same strings as in a line of `json.dumps`.
fn constant(word: &str) -> Option<Value> {
    Some(match word {
        "True" | "np.True_" => true.into(),
        "False" | "np.False_" => false.into(),
        "None" => Value::Null,
        "nan" => "NaN".into(),
        "inf" => "Infinity".into(),
        "-inf" => "-Infinity".into(),
        // PyTorch and NumPy print `1.` and `1.e-05`.
        _ => Value::Number(word.parse().ok().or_else(|| Number::from_f64(word.parse().ok()?))?),
    })
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rand::prelude::*;
    use serde_json::json;

    use super::*;

    /// Prints each random dict twice: as `print` does, and as JSON.
    const RANDOM_DICTS: &str = r#"
import json, random
random.seed(1)
def text():
    return "".join(random.choices("ab '\"\\\n\t\r\0\x7f\xa0\xfc\u200b\U000e0001\U0001f600{}[]():,=", k=random.randrange(6)))
def entries(depth):
    return {random.choice([text(), random.randrange(-3, 3)]): value(depth + 1) for _ in range(random.randrange(4))}
def value(depth):
    items = lambda: [value(depth + 1) for _ in range(random.randrange(3))]
    kinds = [text, lambda: random.randrange(-2**63, 2**63), lambda: random.choice([True, False, None]),
             lambda: random.uniform(-1, 1) * 10.0 ** random.randrange(-30, 30)]
    return random.choice(kinds + [items, lambda: tuple(items()), lambda: entries(depth)] * (depth < 4))()
for _ in range(2000):
    example = entries(0)
    print(example)
    print(json.dumps(example))
"#;

    #[test]
    fn a_printed_dict_has_the_values_that_python_writes_as_json_and_no_damage_to_it_panics() {
        let output = Command::new("python3").args(["-X", "utf8", "-c", RANDOM_DICTS]).output().expect("python3");
        let text = String::from_utf8(output.stdout).unwrap();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines.len(), 4_000, "{}", String::from_utf8_lossy(&output.stderr));
        let mut rng = StdRng::seed_from_u64(1);
        for [printed, expected] in lines.as_chunks().0 {
            assert_eq!(dict(printed), Some(serde_json::from_str(expected).unwrap()), "{printed}");
            let mut letters: Vec<char> = printed.chars().collect();
            let cut: String = letters[..rng.random_range(0..letters.len())].iter().collect();
            assert_eq!(dict(&cut), None, "{cut}");
            for _ in 0..5 {
                let (from, to) = (rng.random_range(0..letters.len()), rng.random_range(0..letters.len()));
                letters[to] = letters[from];
                dict(&String::from_iter(&letters));
            }
        }
    }

    #[test]
    fn the_numbers_of_frameworks_are_unwrapped() {
        for (line, expected) in [
            ("{'a': np.float64(0.5), 'b': np.True_}", json!({"a": 0.5, "b": true})),
            ("{'a': tensor(1., device='cuda:0', grad_fn=<AddBackward0>)}", json!({"a": 1.0})),
            ("{'a': Array(1.e-05, dtype=float32), 'b': array([1, 2])}", json!({"a": 1e-5, "b": [1, 2]})),
            ("[{'a': nan, 'b': -inf}]", json!({"a": "NaN", "b": "-Infinity"})),
            ("[{'a': 1}, {'a': 2}]", Value::Null),
            ("KeyError({'a': 1})", Value::Null),
            ("{'a': date(2027, 1, 4)}", Value::Null),
            ("{'a': 1} done", Value::Null),
            ("{'a', 'b'}", Value::Null),
        ] {
            assert_eq!(json!(dict(line)), expected, "{line}");
        }
        assert_eq!(dict(&"[".repeat(100_000)), None);
    }
}
