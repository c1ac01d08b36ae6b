//! The `--container-*` options.

use std::path::PathBuf;

use job_runtime::mount::Mount;
use serde::{Deserialize, Serialize};

use crate::error::SlurmError;
use crate::options::getopt::Line;

/// These ask for what holds anyway, also without a container.
const WITHOUT_EFFECT: [&str; 2] = ["container-writable", "container-entrypoint-log"];

/// An older node refuses an option that it does not know.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Options {
    /// `None`: the named container must exist.
    pub image: Option<Image>,
    pub name: Option<String>,
    /// The named container must not exist yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub must_create: bool,
    pub mounts: Vec<Mount>,
    pub workdir: Option<PathBuf>,
    /// Variables of the job that override the image's.
    pub keep_env: Vec<String>,
    pub save: Option<PathBuf>,
    pub mount_home: bool,
    pub remap_root: bool,
    pub entrypoint: bool,
    pub read_only: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Image {
    Squashfs(PathBuf),
    /// `[HOST/]PATH[:TAG][@DIGEST]`.
    Registry(String),
}

pub fn is_option(name: &str) -> bool {
    name.trim_start_matches("no-").starts_with("container-")
}

/// Whether the options fit a job's `--image`, which the agent's container engine provides.
pub fn suits_agent(line: &Line) -> bool {
    let others = ["entrypoint", "mount-home", "name", "readonly", "remap-root", "save"];
    let needs_step = |text: &String| parse_mount(text).is_ok_and(|mount| mount.as_job_option().is_none());
    !line.value("container-image").is_some_and(is_file)
        && !line.list("container-mounts").iter().any(needs_step)
        && !others.iter().any(|name| line.has(&format!("container-{name}")))
}

pub fn names_container(line: &Line) -> bool {
    line.has("container-image") || line.has("container-name")
}

fn is_file(image: &str) -> bool {
    image.starts_with(['/', '.']) || [".sqsh", ".sqfs", ".squashfs"].iter().any(|suffix| image.ends_with(suffix))
}

fn invalid(option: &str, value: &str, expected: &str) -> SlurmError {
    SlurmError::new(format!("Invalid --container-{option} {value:?}: expected {expected}"))
}

impl Options {
    /// Returns `None` if the line names no container.
    pub fn parse(line: &Line) -> Result<Option<Self>, SlurmError> {
        if !names_container(line) {
            let needs_container = |name: &&str| name.starts_with("container-") && !WITHOUT_EFFECT.contains(name);
            return match line.options.iter().map(|option| option.name).find(needs_container) {
                Some(name) => Err(SlurmError::new(format!(
                    "--{name} needs --container-image or --container-name in the same command or #SBATCH lines"
                ))),
                None => Ok(None),
            };
        }
        let last_is =
            |on: &str, off: &str| line.options.iter().map(|it| it.name).rfind(|it| [on, off].contains(it)) == Some(on);
        let flag = |name: &str| last_is(name, &format!("no-{name}"));
        let path = |name: &str| match line.value(&format!("container-{name}")) {
            Some("") => Err(invalid(name, "", "a path")),
            value => Ok(value.map(PathBuf::from)),
        };
        let (name, mode) = line.value("container-name").map(parse_name).transpose()?.unzip();
        Ok(Some(Self {
            image: line.value("container-image").map(Image::parse).transpose()?.filter(|_| mode != Some("exec")),
            name: name.map(str::to_owned),
            must_create: mode == Some("create"),
            mounts: line.list("container-mounts").iter().map(|text| parse_mount(text)).collect::<Result<_, _>>()?,
            workdir: path("workdir")?,
            keep_env: line.list("container-env"),
            save: path("save")?,
            mount_home: flag("container-mount-home"),
            remap_root: flag("container-remap-root"),
            entrypoint: flag("container-entrypoint"),
            read_only: last_is("container-readonly", "container-writable"),
        }))
    }
}

impl Image {
    fn parse(text: &str) -> Result<Self, SlurmError> {
        if is_file(text) {
            return Ok(Self::Squashfs(text.into()));
        }
        let name = text.strip_prefix("docker://").unwrap_or(text);
        // In USER@REGISTRY#IMAGE the user is redundant: the credentials file has one login per registry.
        let name = name.split_once('@').map(|(_, rest)| rest).filter(|rest| rest.contains('#')).unwrap_or(name);
        let name = name.replacen('#', "/", 1);
        let is_valid = name.split('/').all(|part| part.starts_with(|first: char| first.is_ascii_alphanumeric()))
            && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-/:@".contains(letter));
        is_valid
            .then_some(Self::Registry(name))
            .ok_or_else(|| invalid("image", text, "[REGISTRY#]IMAGE[:TAG] or a .sqsh file"))
    }
}

/// Splits `NAME[:MODE]`.
fn parse_name(text: &str) -> Result<(&str, &str), SlurmError> {
    let (name, mode) = text.split_once(':').unwrap_or((text, ""));
    let is_valid = !name.is_empty() && !name.contains('/') && ["", "auto", "create", "exec", "no_exec"].contains(&mode);
    is_valid.then_some((name, mode)).ok_or_else(|| invalid("name", text, "NAME[:auto|create|exec|no_exec], without /"))
}

fn parse_mount(text: &str) -> Result<Mount, SlurmError> {
    let (mount, unknown_flags) = Mount::parse(text).map_err(|expected| invalid("mounts", text, expected))?;
    match unknown_flags.first() {
        Some(flag) => Err(invalid("mounts", text, &format!("a flag such as ro or noexec in place of {flag:?}"))),
        None => Ok(mount),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_references_are_parsed_in_pyxis_syntax() {
        for text in ["nvcr.io#nvidia/nemo:24", "nvcr.io/nvidia/nemo:24", "docker://$oauthtoken@nvcr.io#nvidia/nemo:24"]
        {
            assert_eq!(Image::parse(text), Ok(Image::Registry("nvcr.io/nvidia/nemo:24".into())));
        }
        assert_eq!(Image::parse("r.io#a@sha256:0"), Ok(Image::Registry("r.io/a@sha256:0".into())));
        for text in ["/images/nemo", "./a#b", "nvidia+nemo.sqsh"] {
            assert_eq!(Image::parse(text), Ok(Image::Squashfs(text.into())));
        }
        assert!(["", "--help", "dockerd://a", "a b"].iter().all(|text| Image::parse(text).is_err()));
    }

    #[test]
    fn random_mounts_and_images_are_rejected_or_well_formed() {
        for text in crate::fuzz_tests::random_texts(&["/a", ":", ":/b", ":ro", "+rw", "#", "@", "-", "é", "c"]) {
            if let Ok(mount) = parse_mount(&text) {
                assert!(mount.target.is_absolute() && (!mount.read_only || text.contains(":ro")), "{text}");
            }
            if let Ok(Image::Registry(name)) = Image::parse(&text) {
                assert!(name.is_ascii() && !name.contains('#') && !name.starts_with('-'), "{text}");
            }
        }
    }
}
