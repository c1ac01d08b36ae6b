//! A site's settings for sbatch, salloc and srun, which replace its Slurm plugins and prologs.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::{env, fs};

use proto::gpu_share::MILLI_PER_GPU;
use serde::Deserialize;

use crate::exit::Failure;
use crate::input::shell_script::is_part;

const DEFAULT_PATH: &str = "/etc/ares/slurm.toml";
const PATH_VARIABLE: &str = "ARES_SLURM_CONFIG";
const DEFAULT_SHARDS_PER_GPU: u32 = 4;
/// Carries the file's text into jobs, so that only login nodes need the file.
pub const INHERITED: &str = "ARES_SLURM_SETTINGS";

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct SiteSettings {
    /// Long options, such as `--nv`. One that requires a value ends with `=`.
    pub ignore_options: Vec<String>,
    /// The default of `--warn-on-preempt`.
    pub warn_on_preempt: bool,
    /// As `ares submit --kill-grace`.
    pub kill_grace: Option<String>,
    /// The unit of `--gres=shard:N`.
    pub shards_per_gpu: Option<u32>,
    /// Variables for all jobs.
    pub env: BTreeMap<String, String>,
    /// The file's text.
    #[serde(skip)]
    pub text: String,
}

impl SiteSettings {
    pub fn load() -> Result<Self, Failure> {
        let named = env::var(PATH_VARIABLE).ok().filter(|path| !path.is_empty());
        let path = named.as_deref().unwrap_or(DEFAULT_PATH);
        let text = match fs::read_to_string(path) {
            // The directory also holds the services' files, and may be closed to users.
            Err(_) if named.is_none() && fs::metadata(path).is_err() => Ok(env::var(INHERITED).unwrap_or_default()),
            read => read.map_err(|error| error.to_string()),
        };
        text.and_then(Self::parse).map_err(|error| Failure::usage(format!("cannot read {path}: {error}")))
    }

    /// `None` if the settings cannot be read.
    pub fn shards_per_gpu() -> Option<u32> {
        static SHARDS: OnceLock<Option<u32>> = OnceLock::new();
        *SHARDS.get_or_init(|| Some(Self::load().ok()?.shards_per_gpu.unwrap_or(DEFAULT_SHARDS_PER_GPU)))
    }

    fn parse(text: String) -> Result<Self, String> {
        let settings: Self =
            toml::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| error.message().to_owned())?;
        if let Some(option) = settings.ignore_options.iter().find(|option| !option.starts_with("--")) {
            return Err(format!("ignore-options: {option:?} must start with --"));
        }
        if let Some(name) = settings.env.keys().find(|name| name.is_empty() || !name.chars().all(is_part)) {
            return Err(format!("env: {name:?} is not a variable name"));
        }
        if settings.shards_per_gpu.is_some_and(|shards| !(1..=MILLI_PER_GPU).contains(&shards)) {
            return Err(format!("shards-per-gpu must be from 1 to {MILLI_PER_GPU}"));
        }
        Ok(Self { text, ..settings })
    }
}
