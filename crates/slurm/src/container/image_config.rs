//! An image's variables, working directory and entry point. They are stored in the two files that Enroot puts into a
//! .sqsh image, so that images from a registry need no other handling.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::{env, fs};

use client::output::humanize::quoted;
use job_runtime::variables::is_assigned_port;
use serde_json::Value;

use super::layers;

const ENVIRONMENT: &str = "/etc/environment";
/// A shell script that changes to the working directory and passes its arguments to the entry point.
pub const RC: &str = "/etc/rc";
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Prefixes of the variables that describe the allocation, which no image overrides.
const RESERVED: [&str; 5] = ["SLURM", "ARES_", "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"];
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Reads a text file of an image, which could be a pipe or a link to /dev/zero.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    let (meta, mut bytes) = (fs::metadata(&path)?, Vec::new());
    if !meta.is_file() || meta.len() > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("{:?} is too large or not a regular file", path.as_ref())));
    }
    fs::File::open(path)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Converts an OCI image configuration into a layer with the two files.
pub fn as_layer(json: &[u8]) -> io::Result<Vec<u8>> {
    let image: Value = serde_json::from_slice(json)?;
    let config = &image["config"];
    let list = |key: &str| config[key].as_array().into_iter().flatten().filter_map(Value::as_str).collect::<Vec<_>>();
    let dir = config["WorkingDir"].as_str().filter(|dir| !dir.is_empty()).unwrap_or("/");
    let rc = format!("cd \"{dir}\" || exit\nexec {} \"$@\"\n", quoted(list("Entrypoint")));
    layers::build(&[(ENVIRONMENT, &(list("Env").join("\n") + "\n")), (RC, &rc)])
}

/// The image's working directory, unless it is /. Call it inside the container.
pub fn workdir() -> Option<PathBuf> {
    let rc = read(RC).ok()?;
    let (dir, _) = rc.lines().find_map(|line| line.strip_prefix("cd \""))?.split_once('"')?;
    (dir != "/").then(|| dir.into())
}

/// The changes to a task's variables, except those in `keep`. Call it inside the container.
pub fn environment(keep: &[String], home: &Path) -> BTreeMap<String, Option<String>> {
    // The image may lack the node's locale and temporary directory.
    let mut changes = BTreeMap::from([("LANG", None), ("LANGUAGE", None), ("LC_ALL", None)]);
    changes.extend([("PATH", Some(DEFAULT_PATH)), ("HOME", home.to_str())]);
    changes.extend((!env::temp_dir().is_dir()).then_some(("TMPDIR", Some("/tmp"))));
    let text = read(ENVIRONMENT).unwrap_or_default();
    changes.extend(
        text.trim_start_matches('\u{feff}').lines().filter_map(variable).map(|(name, value)| (name, Some(value))),
    );
    changes.retain(|name, _| {
        let is_kept = keep.iter().any(|kept| kept == name) && env::var_os(name).is_some();
        !is_kept && !is_assigned_port(name) && !RESERVED.iter().any(|prefix| name.starts_with(prefix))
    });
    changes.into_iter().map(|(name, value)| (name.to_owned(), value.map(str::to_owned))).collect()
}

fn variable(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.trim_start().split_once('=')?;
    let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    let is_valid = !name.is_empty() && !name.contains(['#', ' ']) && !line.contains('\0');
    is_valid.then_some((name, unquoted.unwrap_or(value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_values_of_image_variables_are_read_literally() {
        for value in crate::fuzz_tests::random_texts(&["=", "\"", "'", "$A", " ", "#", "é"]) {
            assert_eq!(variable(&format!("A=\"{value}\"")), Some(("A", value.as_str())));
            assert_eq!(variable(&format!("#{value}")), None);
        }
    }
}
