//! Keeps users' text from controlling a terminal. Only code that prints or lays out text calls this.

use std::fmt::Write;

/// Whether a terminal may act on the character, or reorder or break the line at it.
pub(super) fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// The text on one line, with its control characters escaped. A second call changes nothing.
pub fn visible(text: &str) -> String {
    escape(text, &[])
}

/// Like [`visible`], but keeps newlines and tabs.
pub(super) fn visible_lines(text: &str) -> String {
    escape(text, &['\n', '\t'])
}

/// Uses the notation of JSON and TOML, so that an escaped document has the same value.
fn escape(text: &str, kept: &[char]) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            _ if !is_control(c) || kept.contains(&c) => escaped.push(c),
            '\n' | '\r' | '\t' => escaped.extend(c.escape_default()),
            _ => write!(escaped, "\\u{:04x}", u32::from(c)).expect("a string takes any text"),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_escaped_character_keeps_its_value_in_json() {
        let controls: String = (char::MIN..=char::MAX).filter(|c| is_control(*c)).collect();
        let escaped = visible(&controls);
        assert!(escaped.bytes().all(|byte| byte.is_ascii_graphic()), "{escaped:?}");
        assert_eq!(serde_json::from_str::<String>(&format!("\"{escaped}\"")).unwrap(), controls);
        assert_eq!(visible(&escaped), escaped);
    }

    #[test]
    fn other_text_is_unchanged() {
        let text = "Jürgen's 学习 \\ \u{5d0}\u{200f} \u{1f469}\u{200d}\u{1f52c}";
        assert_eq!(visible(text), text);
        assert_eq!(visible_lines("a\n\tb\r"), "a\n\tb\\r");
    }
}
