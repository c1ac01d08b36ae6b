//! The look of all pages: those of the dashboard, and the files that `ares simulate` writes.

pub mod plots;

/// Light or dark follows the reader's system.
pub const STYLE: &str = include_str!("theme.css");

/// `1,234,567`.
pub fn grouped(value: u64) -> String {
    let digits = value.to_string();
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
