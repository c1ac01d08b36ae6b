//! The options of the container that a job runs in.

use std::collections::HashMap;

use proto::v1;

use crate::exit::Failure;
use crate::values::pairs;

const CONTAINER: &str = "Containers";
/// How other programs begin the name of an image.
const PREFIX: &str = "docker://";

#[derive(Clone, Debug, clap::Args)]
pub struct ContainerArgs {
    /// Run it in a container of this image, such as debian:12 or nvcr.io/nvidia/pytorch:24.07-py3. The container shows the
    /// directory in which you are, and the command starts there
    #[arg(long, default_value = "", hide_default_value = true, value_name = "IMAGE", help_heading = CONTAINER)]
    image: String,
    /// Show a file or directory of the machine in it, at the same place or at DST; with ro nothing can be written there
    #[arg(long, value_name = "SRC[:DST[:ro]]", help_heading = CONTAINER)]
    mount: Vec<String>,
    /// Where in the container the command starts
    #[arg(long, default_value = "", hide_default_value = true, value_name = "DIR", help_heading = CONTAINER)]
    workdir: String,
    /// Variables that go before those of the image, while those of --env go behind them
    #[arg(long, value_name = "NAME=VALUE", help_heading = CONTAINER)]
    container_env: Vec<String>,
}

impl ContainerArgs {
    /// The image's name; empty = none.
    pub fn image(&self) -> String {
        self.image.strip_prefix(PREFIX).unwrap_or(&self.image).to_owned()
    }

    pub fn mounts(&self) -> Result<Vec<v1::Mount>, Failure> {
        self.mount.iter().map(|text| mount(text)).collect()
    }

    pub fn workdir(&self) -> String {
        self.workdir.clone()
    }

    pub fn env(&self) -> Result<HashMap<String, String>, Failure> {
        pairs("--container-env", &self.container_env, |name| {
            Err(Failure::usage(format!("--container-env {name:?} has no value; write NAME=VALUE")))
        })
    }
}

/// `/data`, `/data:ro`, `data:/d`, `/data:/d:ro`. A relative source is one from here.
fn mount(text: &str) -> Result<v1::Mount, Failure> {
    let (places, read_only) = match text.rsplit_once(':') {
        Some((places, "ro")) => (places, true),
        Some((places, "rw")) => (places, false),
        _ => (text, false),
    };
    let (source, target) = places.split_once(':').unwrap_or((places, ""));
    let wrong = || Failure::usage(format!("--mount {text:?} is not SRC[:DST[:ro]]"));
    if source.is_empty() || target.contains(':') {
        return Err(wrong());
    }
    let source = std::path::absolute(source)?;
    let source = source.to_str().ok_or_else(wrong)?.to_owned();
    let target = if target.is_empty() { source.clone() } else { target.to_owned() };
    Ok(v1::Mount { source, target, read_only })
}

/// A mount as it is typed.
pub fn typed(mount: &v1::Mount) -> String {
    let v1::Mount { source, target, read_only } = mount;
    let target = if target == source { String::new() } else { format!(":{target}") };
    format!("{source}{target}{}", if *read_only { ":ro" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_is_typed_as_it_is_read() {
        for text in ["/data", "/data:ro", "/data:/d", "/data:/d:ro"] {
            assert_eq!(mount(text).map(|mount| typed(&mount)).map_err(|failure| failure.message), Ok(text.to_owned()));
        }
        let here = std::env::current_dir().unwrap();
        let relative = mount("data:/d").unwrap_or_else(|_| panic!("it is one"));
        assert_eq!((relative.source, relative.read_only), (here.join("data").display().to_string(), false));
        for wrong in ["", ":/d", "/a:/b:/c", "/a:/b:x"] {
            assert!(mount(wrong).is_err(), "{wrong}");
        }
    }
}
