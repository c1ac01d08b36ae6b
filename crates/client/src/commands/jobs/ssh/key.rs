//! The key pair for logins to jobs. It grants nothing by itself: only a user who may run steps can reach the server.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use crate::exit::{FAILURE, Failure};
use crate::settings;

const NAME: &str = "id_ed25519";

/// The path of the private key, which is generated on first use.
pub fn private_key() -> Result<PathBuf, Failure> {
    let no_home =
        || Failure::new(FAILURE, "there is no directory for an SSH key").advise("set HOME or XDG_CONFIG_HOME");
    let dir = settings::path().ok_or_else(no_home)?.with_file_name("ssh");
    let key = dir.join(NAME);
    // If a concurrent command generates one first, both use that one.
    if !key.exists()
        && let Err(error) = generate(&dir)
        && !key.exists()
    {
        return Err(Failure::new(FAILURE, format!("cannot create {} with ssh-keygen: {error}", key.display())));
    }
    Ok(key)
}

pub fn public_key() -> Result<String, Failure> {
    let path = private_key()?.with_extension("pub");
    fs::read_to_string(&path).map_err(|error| {
        Failure::new(FAILURE, format!("cannot read {}: {error}", path.display()))
            .advise("remove its directory to get a new key")
    })
}

fn generate(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().unwrap_or(dir);
    fs::create_dir_all(parent)?;
    let staging = tempfile::tempdir_in(parent)?;
    let mut keygen = Command::new("ssh-keygen");
    keygen.args(["-q", "-t", "ed25519", "-N", "", "-C", "ares", "-f"]).arg(staging.path().join(NAME));
    let output = keygen.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }
    fs::rename(staging.path(), dir)
}
