//! Ranges of keys, as etcd's calls name them. Keys sort by their bytes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// One key, or all keys from one on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRange {
    pub key: Bytes,
    /// The exclusive end of the range. Empty = only `key`; a zero byte = unbounded.
    pub end: Bytes,
}

impl KeyRange {
    pub fn one(key: &str) -> Self {
        Self { key: Bytes::copy_from_slice(key.as_bytes()), end: Bytes::new() }
    }

    /// All keys that begin with this text, which ends with an ASCII letter or sign.
    pub fn below(prefix: &str) -> Self {
        Self { key: Bytes::copy_from_slice(prefix.as_bytes()), end: behind(prefix).into() }
    }

    pub fn has(&self, key: &str) -> bool {
        let (key, from, end): (&[u8], &[u8], &[u8]) = (key.as_bytes(), &self.key, &self.end);
        match end {
            [] => key == from,
            [0] => key >= from,
            _ => (from..end).contains(&key),
        }
    }

    /// Whether all of its keys are in this folder, whose name ends with a slash.
    pub fn is_in(&self, folder: &str) -> bool {
        let (from, end): (&[u8], &[u8]) = (&self.key, &self.end);
        from.starts_with(folder.as_bytes()) && (end.is_empty() || end != [0] && end <= behind(folder).as_slice())
    }

    /// Whether a key of this folder may be among its keys.
    pub(super) fn meets(&self, folder: &str) -> bool {
        let (from, end): (&[u8], &[u8]) = (&self.key, &self.end);
        match end {
            [] => from.starts_with(folder.as_bytes()),
            _ => from < behind(folder).as_slice() && (end == [0] || end > folder.as_bytes()),
        }
    }

    /// A lower bound of the range's keys.
    pub fn first(&self) -> &str {
        match std::str::from_utf8(&self.key) {
            Ok(text) => text,
            Err(error) => std::str::from_utf8(&self.key[..error.valid_up_to()]).unwrap_or_default(),
        }
    }

    /// A common prefix of the range's keys.
    pub(super) fn stem(&self) -> &str {
        let is_prefix = || {
            let ((last, head), (next, same)) = self.key.split_last().zip(self.end.split_last())?;
            Some(head == same && last.checked_add(1) == Some(*next))
        };
        if self.end.is_empty() || is_prefix() == Some(true) { self.first() } else { "" }
    }
}

/// The smallest key above all keys with this prefix.
fn behind(prefix: &str) -> Vec<u8> {
    let mut text = prefix.as_bytes().to_vec();
    if let Some(last) = text.last_mut() {
        *last = last.saturating_add(1);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(key: &'static [u8], end: &'static [u8]) -> KeyRange {
        KeyRange { key: Bytes::from_static(key), end: Bytes::from_static(end) }
    }

    #[test]
    fn key_ranges_follow_etcd_semantics() {
        let keys = ["/a", "/a/1", "/a/10", "/a/2", "/b"];
        let has = |span: &KeyRange| keys.into_iter().filter(|key| span.has(key)).collect::<Vec<_>>();
        assert_eq!(has(&span(b"/a/1", b"")), ["/a/1"]);
        assert_eq!(has(&KeyRange::below("/a/1")), ["/a/1", "/a/10"]);
        assert_eq!(has(&span(b"/a/10", b"\0")), ["/a/10", "/a/2", "/b"]);
        assert_eq!(has(&span(b"\0", b"\0")), keys);
        assert_eq!(has(&span(b"/b", b"/a")), [""; 0]);
    }

    #[test]
    fn a_key_range_detects_containment_in_and_overlap_with_a_prefix() {
        for (span, is_in, meets, stem) in [
            (KeyRange::one("/user/a"), true, true, "/user/a"),
            (KeyRange::below("/user/"), true, true, "/user/"),
            (span(b"/user/a", b"/user/c"), true, true, ""),
            (span(b"/user/a", b"/user1"), false, true, ""),
            (span(b"/user/a", b"\0"), false, true, ""),
            (KeyRange::below("/"), false, true, "/"),
            (KeyRange::one("/jobs/1"), false, false, "/jobs/1"),
            (span(b"/jobs/", b"/user/"), false, false, ""),
            (span(b"/user/\xff", b"\0"), false, true, ""),
        ] {
            assert_eq!((span.is_in("/user/"), span.meets("/user/"), span.stem()), (is_in, meets, stem), "{span:?}");
        }
        assert_eq!(span(b"/user/\xff", b"\0").first(), "/user/");
    }
}
