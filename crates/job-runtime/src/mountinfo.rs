//! Parses `/proc/PID/mountinfo`. Paths in it need not be UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

/// A line such as `36 35 0:31 /docker/1f0c /sys/fs/cgroup/memory ro,nosuid master:11 - cgroup cgroup rw,memory`.
#[derive(Debug)]
pub struct MountEntry<'a> {
    /// The directory of the file system that is mounted at `point`.
    pub root: PathBuf,
    pub point: PathBuf,
    pub file_system: &'a [u8],
    options: &'a [u8],
    file_system_options: &'a [u8],
}

/// The mounts in the kernel's order, in which a later one covers an earlier one at the same point.
pub fn parse(table: &[u8]) -> impl Iterator<Item = MountEntry<'_>> {
    table.split(|byte| *byte == b'\n').filter_map(MountEntry::parse)
}

impl<'a> MountEntry<'a> {
    fn parse(line: &'a [u8]) -> Option<Self> {
        let mut words = line.split(|byte| *byte == b' ').skip(3);
        let (root, point, options) = (words.next()?, words.next()?, words.next()?);
        // Any number of optional fields precede the dash.
        let mut words = words.skip_while(|word| *word != b"-").skip(1);
        let file_system = words.next()?;
        let file_system_options = words.nth(1).unwrap_or_default();
        Some(Self { root: unescaped(root), point: unescaped(point), file_system, options, file_system_options })
    }

    /// Whether this mount has an option such as `ro`.
    pub fn has_option(&self, name: &str) -> bool {
        is_listed(self.options, name)
    }

    /// Whether the file system has an option, such as the name of a cgroup controller.
    pub fn has_file_system_option(&self, name: &str) -> bool {
        is_listed(self.file_system_options, name)
    }
}

fn is_listed(options: &[u8], name: &str) -> bool {
    options.split(|byte| *byte == b',').any(|option| option == name.as_bytes())
}

/// The kernel writes blanks and line ends as `\040` and the like.
fn unescaped(text: &[u8]) -> PathBuf {
    let mut plain = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, after @ ..] = rest {
        let (byte, left) = match (first, after) {
            (b'\\', [a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', left @ ..]) => {
                ((a - b'0') << 6 | (b - b'0') << 3 | (c - b'0'), left)
            }
            _ => (*first, after),
        };
        plain.push(byte);
        rest = left;
    }
    OsString::from_vec(plain).into()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn fields_are_found_with_and_without_optional_ones() {
        let table = b"37 36 8:1 /a\\011b /my\\040set ro,nodev shared:2 master:11 - ext4 /dev/sda1 rw,discard\n\
                      38 36 0:40 / /dev/shm rw - tmpfs  rw,inode64\n";
        let [disk, memory]: [MountEntry; 2] = parse(table).collect::<Vec<_>>().try_into().unwrap();
        assert_eq!((&*disk.root, &*disk.point), (Path::new("/a\tb"), Path::new("/my set")));
        assert!(disk.has_option("nodev") && !disk.has_option("rw") && disk.has_file_system_option("discard"));
        assert!(memory.file_system == b"tmpfs" && memory.has_file_system_option("inode64"));
    }

    #[test]
    fn incomplete_escapes_are_kept() {
        assert_eq!(unescaped(br"a\134b\9\04"), Path::new(r"a\b\9\04"));
    }
}
