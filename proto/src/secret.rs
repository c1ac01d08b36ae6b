//! A secret shared by programs, such as the join token. Debug output hides it; only `expose` reveals it.

use std::fmt;
use std::sync::Arc;

#[derive(Clone, Default)]
pub struct Secret(Arc<str>);

impl Secret {
    /// Compares in constant time, so that the duration doesn't tell how much of a guess was right.
    pub fn is(&self, shown: &[u8]) -> bool {
        let own = self.0.as_bytes();
        own.len() == shown.len()
            && own.iter().zip(shown).fold(0, |diff, (a, b)| std::hint::black_box(diff | (a ^ b))) == 0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// For the wire, and for files that only their owner can read.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_matches_only_its_exact_value() {
        let secret = Secret::from("abcd");
        assert!(secret.is(b"abcd"));
        for wrong in ["", "abc", "abce", "bbcd", "abcde"] {
            assert!(!secret.is(wrong.as_bytes()), "{wrong}");
        }
    }

    #[test]
    fn a_secret_is_redacted_in_debug_output() {
        let secret = Secret::from("abcd");
        assert_eq!(format!("{secret:?}"), "Secret(..)");
    }
}
