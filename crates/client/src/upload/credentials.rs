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
/// Other files are not opened, because a data set may have very many.
const KEY_EXTENSIONS: [&str; 6] = ["asc", "json", "key", "p8", "pem", "ppk"];
/// Binary stores of private keys, which have no header to look for.
const KEY_STORE_EXTENSIONS: [&str; 3] = ["jks", "p12", "pfx"];
const MAX_KEY_BYTES: u64 = 16 << 10;
/// The ends of the first line in PEM, which OpenSSH and the keys of cloud service accounts use too, and in OpenPGP.
const KEY_HEADERS: [&str; 2] = ["PRIVATE KEY-----", "PRIVATE KEY BLOCK-----"];
/// A text that only mentions a header goes on otherwise. The last one is a line break within a JSON string.
const LINE_BREAKS: [&str; 3] = ["\n", "\r", "\\n"];
const PUTTY_HEADER: &str = "PuTTY-User-Key-File-";

pub fn is_credential(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    let is_key_store = KEY_STORE_EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known));
    is_key_store || LOGIN_FILES.iter().any(|end| path.ends_with(end)) || is_private_key(path)
}

/// Also a name such as `id_ed25519.old` or `tls.key.orig`.
fn is_named_like_a_key(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    let has_key_extension = name.split('.').skip(1).any(|part| KEY_EXTENSIONS.contains(&part));
    has_key_extension || name.starts_with("id_") || path.extension().is_none()
}

/// A link is sent without what it leads to, so it is no key.
fn is_private_key(path: &Path) -> bool {
    if !is_named_like_a_key(path) {
        return false;
    }
    if !path.symlink_metadata().is_ok_and(|meta| meta.is_file() && meta.len() <= MAX_KEY_BYTES) {
        return false;
    }
    // The archive reports a file that cannot be read.
    let bytes = fs::read(path).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let mut after_headers = KEY_HEADERS.iter().flat_map(|header| text.split(header).skip(1));
    text.starts_with(PUTTY_HEADER) || after_headers.any(|rest| LINE_BREAKS.iter().any(|end| rest.starts_with(end)))
}
