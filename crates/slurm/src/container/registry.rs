//! Downloads an image with skopeo.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use sha2::{Digest, Sha256};

use super::{cache, credentials, tool};
use crate::node_process::scratch_dir;

/// Fills the empty directory `dir`. A tag is looked up even if its image is cached, because it may have moved.
pub fn download(name: &str, dir: &Path) -> io::Result<()> {
    let name = proto::image::pullable(name);
    let auth_file = credentials::auth_file(name.split('/').next().unwrap_or_default())?;
    let scratch = scratch_dir()?;
    let skopeo = |args: &[&str], image: &str| {
        let mut command = Command::new("skopeo");
        command.args(args).args(auth_file.iter().map(|file| format!("--authfile={}", file.path().display())));
        command.args(["--retry-times=3", &format!("docker://{image}")]);
        // Without a login session, skopeo would fail on a credentials directory that belongs to root.
        if std::env::var_os("XDG_RUNTIME_DIR").is_none_or(|dir| fs::read_dir(dir).is_err()) {
            command.env("XDG_RUNTIME_DIR", &scratch);
        }
        command
    };
    let pull = |image: &str| {
        tool::run(skopeo(&["copy", "--quiet", "--dest-decompress"], image).arg(format!("dir:{}", dir.display())), &[0])
    };
    let Some(cache) = cache::user_dir() else { return pull(&name) };
    let (tagged, digest) = match name.split_once('@') {
        Some((repository, digest)) => (repository, digest.to_owned()),
        None => {
            let manifest = tool::output(&mut skopeo(&["inspect", "--raw"], &name), &[0])?;
            (name.as_str(), format!("sha256:{}", hex::encode(Sha256::digest(manifest))))
        }
    };
    let entry = cache.join(digest.replace(|c: char| !c.is_ascii_alphanumeric(), "-"));
    cache::get_or_pull(&entry, dir, || pull(&proto::image::pullable(&format!("{tagged}@{digest}"))))
}
