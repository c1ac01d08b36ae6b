//! A mount of a container, and its syntax in `--container-mounts`.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// Sources that are not paths: a new file system in memory, and the removal of an earlier mount.
pub const TMPFS: &str = "tmpfs";
pub const UMOUNT: &str = "umount";
/// The flag of a mount that is skipped if its source cannot be opened.
pub const NOFAIL: &str = "nofail";

/// Flags, also with the prefix `no` or `r`, that cannot matter: every mount is recursive, creates its target, ignores
/// setuid bits and is invisible to the node, and a bind mount keeps the settings of its file system.
const REDUNDANT_FLAGS: &str = "async atime auto bind defaults diratime dirsync group iversion lazytime loud mand mkdir \
    owner private relatime shared silent slave strictatime suid sync unbindable user users x-create";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    pub source: PathBuf,
    pub target: PathBuf,
    pub read_only: bool,
    /// `nodev`, `noexec`, [`NOFAIL`], and the `KEY=VALUE` options of a tmpfs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flags: Vec<String>,
}

impl Mount {
    /// Parses `SRC[:DST[:FLAG+...]]`. Also returns the unknown flags, which a bind mount ignores, as under pyxis. The
    /// error says what was expected.
    pub fn parse(text: &str) -> Result<(Self, Vec<&str>), &'static str> {
        let mut parts = text.splitn(3, ':');
        let source = parts.next().unwrap_or_default();
        let target = parts.next().unwrap_or(source);
        if source.is_empty() || !is_valid_target(target) {
            return Err("SRC[:DST[:FLAGS]], where DST is an absolute path below /");
        }
        let (mut mount, mut unknown) = (Self::bind(source, target, false), Vec::new());
        for flag in parts.flat_map(|flags| flags.split('+')).filter(|flag| !flag.is_empty()) {
            match flag {
                "ro" | "rw" => mount.read_only = flag == "ro",
                "nodev" | "noexec" | NOFAIL => mount.flags.push(flag.to_owned()),
                "dev" | "exec" => mount.flags.retain(|earlier| earlier.strip_prefix("no") != Some(flag)),
                "remount" | "x-move" | "x-detach" => return Err("flags other than remount, x-move and x-detach"),
                _ if flag.contains(':') => return Err("flags separated by +, and mounts by commas"),
                _ if is_redundant(flag) => {}
                _ if source == TMPFS && flag.contains('=') => mount.flags.push(flag.to_owned()),
                _ => unknown.push(flag),
            }
        }
        Ok((mount, unknown))
    }

    pub fn bind(source: impl Into<PathBuf>, target: impl Into<PathBuf>, read_only: bool) -> Self {
        Self { source: source.into(), target: target.into(), read_only, flags: Vec::new() }
    }

    pub fn has(&self, flag: &str) -> bool {
        self.flags.iter().any(|own| own == flag)
    }

    pub fn is_bind(&self) -> bool {
        !matches!(self.source.to_str(), Some(TMPFS | UMOUNT))
    }

    /// The equivalent value of a job's `--mount`, if there is one.
    pub fn as_job_option(&self) -> Option<String> {
        let target = if self.target == self.source { String::new() } else { format!(":{}", self.target.display()) };
        let suffix = if self.read_only { ":ro" } else { "" };
        (self.is_bind() && self.flags.is_empty()).then(|| format!("{}{target}{suffix}", self.source.display()))
    }
}

pub fn is_valid_target(target: &str) -> bool {
    target.starts_with('/') && !target.split('/').all(|part| ["", ".", ".."].contains(&part))
}

fn is_redundant(flag: &str) -> bool {
    let name = flag.split('=').next().unwrap_or_default();
    REDUNDANT_FLAGS.split(' ').any(|known| matches!(name.strip_suffix(known), Some("" | "no" | "r")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_parsing_separates_supported_flags_from_unknown_ones() {
        for (text, option, kept, unknown) in [
            ("/a:/b:mkdir+x-create=dir+rbind+nosuid+ro", Some("/a:/b:ro"), "", ""),
            ("/a:/a:ro+rw+noexec+exec+", Some("/a"), "", ""),
            ("/a:/b:readonly+size=1G", Some("/a:/b"), "", "readonly size=1G"),
            ("/a:/b:noexec+nofail", None, "noexec nofail", ""),
            ("tmpfs:/b:size=1G+x-create=dir", None, "size=1G", ""),
            ("umount:/b", None, "", ""),
        ] {
            let (mount, ignored) = Mount::parse(text).unwrap();
            assert_eq!(mount.as_job_option().as_deref(), option, "{text}");
            assert_eq!([mount.flags.join(" "), ignored.join(" ")], [kept, unknown], "{text}");
        }
        for text in ["", ":/b", "/a:", "/a:b", "/a:/..", "/a:/b:remount", "/a:/b:/c:/d"] {
            assert!(Mount::parse(text).is_err(), "{text}");
        }
    }
}
