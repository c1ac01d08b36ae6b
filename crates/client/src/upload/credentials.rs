//! Recognises private keys and the files in which common tools store a login. An upload leaves them out, because it is
//! kept on the replicas and nodes, and those who may read a job's files would get them.

use std::fs;
use std::path::Path;

/// The ends of their paths.
const LOGIN_FILES: [&str; 18] = [
    ".aws/credentials",
    ".aws/sso",
    ".config/ares",
    ".config/gcloud",
    ".config/gh/hosts.yml",
    ".docker/config.json",
    ".git-credentials",
    ".gnupg",
    ".kube/config",
    ".netrc",
    ".pgpass",
    ".pypirc",
    ".s3cfg",
    ".vault-token",
    "huggingface/stored_tokens",
    "huggingface/token",
    "kaggle.json",
    "rclone.conf",
];
/// Other files are not opened: source code may mention a key, and a data set may have very many files.
const KEY_EXTENSIONS: [&str; 5] = ["", "json", "key", "pem", "ppk"];
const MAX_KEY_BYTES: u64 = 16 << 10;
/// PEM, which OpenSSH and the keys of cloud service accounts use too, and PuTTY's format.
const KEY_MARKERS: [&str; 2] = ["PRIVATE KEY-----", "PuTTY-User-Key-File-"];

pub fn is_credential(path: &Path) -> bool {
    LOGIN_FILES.iter().any(|end| path.ends_with(end)) || is_private_key(path)
}

/// A link is sent without what it leads to, so it is no key.
fn is_private_key(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    if !KEY_EXTENSIONS.iter().any(|it| extension == *it) {
        return false;
    }
    if !path.symlink_metadata().is_ok_and(|meta| meta.is_file() && meta.len() <= MAX_KEY_BYTES) {
        return false;
    }
    fs::read_to_string(path).is_ok_and(|text| KEY_MARKERS.iter().any(|marker| text.contains(marker)))
}
