//! A site's settings for sbatch, salloc and srun, which replace its Slurm plugins and prologs.

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::sync::OnceLock;
use std::{env, fs};

use proto::gpu_share::MILLI_PER_GPU;
use serde::Deserialize;

use crate::config;
use crate::exit::Failure;
use crate::user_text::excerpt::Source;
use crate::user_text::shell_script::is_part;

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
    /// `salloc` without a command opens its shell on the first node.
    pub interactive_step: bool,
    /// Slurm's `RequeueExit`: the exit codes after which a batch job runs again.
    pub requeue_exit: Vec<NonZeroU8>,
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
        // The directory also holds the services' files, and may be closed to users.
        let source = match named.is_none() && fs::metadata(path).is_err() {
            true => Source { name: INHERITED.to_owned(), text: env::var(INHERITED).unwrap_or_default() },
            false => Source::from_path(path.as_ref())?,
        };
        let settings: Self = config::deserialize(&source)?;
        settings.validate().map_err(|error| Failure::usage(error).about(path))?;
        Ok(Self { text: source.text, ..settings })
    }

    /// `None` if the settings cannot be read.
    pub fn shards_per_gpu() -> Option<u32> {
        static SHARDS: OnceLock<Option<u32>> = OnceLock::new();
        *SHARDS.get_or_init(|| Some(Self::load().ok()?.shards_per_gpu.unwrap_or(DEFAULT_SHARDS_PER_GPU)))
    }

    fn validate(&self) -> Result<(), String> {
        if let Some(option) = self.ignore_options.iter().find(|option| !option.starts_with("--")) {
            return Err(format!("ignore-options: {option:?} must start with --"));
        }
        if let Some(name) = self.env.keys().find(|name| name.is_empty() || !name.chars().all(is_part)) {
            return Err(format!("env: {name:?} is not a variable name"));
        }
        if self.shards_per_gpu.is_some_and(|shards| !(1..=MILLI_PER_GPU).contains(&shards)) {
            return Err(format!("shards-per-gpu must be from 1 to {MILLI_PER_GPU}"));
        }
        Ok(())
    }
}
