//! Resolves the flags of a job request into the values that the cluster gets.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use api_model::request::site_defaults::explicit_options;
use api_model::request::{Gpus, Input, JobRequest, ParentJob, Warning, is_boolean_word};
use proto::{Client, v1};

use super::explicit::GivenFields;
use super::flags::{parse_labels, parse_pairs, texts};
use super::{
    child, container, default_name, dependencies, directory, env_file, environment, federation, files, inputs, mail,
    python_path,
};
use crate::connect::calls::ahead_ms;
use crate::connect::feature_level::require_level_of;
use crate::exit::Failure;
use crate::global::Global;
use crate::job_sources::slurm_traits::SlurmTraits;
use crate::output::humanize::signal_number;
use crate::selectors::add_parent_input;
use crate::settings::{self, Start};
use crate::user_text::stdin::is_waiting;
use crate::values::{
    duration_ms, lease_ms, node_names, optional_ms, rate_mbps, size_mib, stall_timeout_ms, unix_ms, with_unit_ms,
};

/// What to run, and on what.
#[derive(Clone, Debug, clap::Args)]
pub struct JobArgs {
    // First, since parsing the request consumes the matches.
    #[command(flatten)]
    given: GivenFields,
    #[command(flatten)]
    pub request: JobRequest,
    /// The job is interactive.
    #[arg(skip)]
    pub has_terminal: bool,
    /// Its upload is checked, but not sent.
    #[arg(skip)]
    pub is_dry_run: bool,
    #[arg(skip)]
    pub context: FileContext,
    /// Set if the options are a translation of Slurm's.
    #[arg(skip)]
    pub slurm: Option<SlurmTraits>,
    /// Variables from the project and from `--env-file`.
    #[arg(skip)]
    file_env: HashMap<String, String>,
}

/// What the job's files contribute apart from flags.
#[derive(Clone, Debug, Default)]
pub struct FileContext {
    pub project: Option<ProjectDefaults>,
    pub start: Option<Start>,
    /// The directory that the project uploads, unless the command line has `--upload`.
    pub default_upload: Option<String>,
    /// Where the submitted script was read from.
    pub script_path: Option<PathBuf>,
}

/// The environment that `ares.toml` defines, in the syntax of the corresponding flags.
#[derive(Clone, Debug, Default)]
pub struct ProjectDefaults {
    pub export: String,
    pub env_files: Vec<String>,
    pub env: Vec<String>,
}

/// A job without flags or a command.
impl Default for JobArgs {
    fn default() -> Self {
        super::parse([]).expect("no flag is required")
    }
}

impl JobArgs {
    /// Lets this field of the request override the site's default, as its flag would.
    pub fn mark_given(&mut self, field: &str) {
        self.given.0.push(field.to_owned());
    }

    /// The simulated machine that `--gpus sim:NAME` asks for.
    pub fn machine(&self) -> Option<String> {
        self.request.gpus.iter().find_map(|gpus| match gpus {
            Gpus::Machine(node) => Some(node.clone()),
            Gpus::Count(_) | Gpus::Types(..) | Gpus::Share(..) => None,
        })
    }

    /// Whether the options name a number of GPUs.
    pub fn requests_gpus(&self) -> bool {
        self.request.total_gpus().is_some() || self.request.gpus_per_node > 0 || self.requests_share()
    }

    fn requests_share(&self) -> bool {
        self.request.gpu_share_milli().is_some() || !self.request.gpu_mem.text().is_empty()
    }

    pub fn has_image(&self) -> bool {
        !container::image(&self.request).is_empty()
    }

    pub fn has_command(&self) -> bool {
        !self.request.command.is_empty()
    }

    /// Attaches the script's text (empty for none), and reads the sweep and environment files.
    pub fn attach(&mut self, script: String) -> Result<(), Failure> {
        self.request.script = script;
        self.request.items = files::read_items(&self.request)?;
        if let Some(project) = &self.context.project {
            self.file_env = env_file::read(&project.env_files)?;
            self.file_env.extend(environment::parse_env_flags(&project.env)?);
        }
        self.file_env.extend(env_file::read(&self.request.env_file)?);
        Ok(())
    }

    /// The `NAME=VALUE` and `NAME` of `--env`, and of its key in the project.
    pub(crate) fn given_variables(&self) -> Vec<String> {
        let mut given = texts(&self.request.env);
        given.extend(self.context.project.iter().flat_map(|project| project.env.clone()));
        given
    }

    pub(super) fn has_default_rank_variables(&self) -> bool {
        self.request.rank_variables.is_none()
    }

    /// Whether the user has chosen `--export none`, here or in a setting.
    pub(super) fn exports_nothing_unasked(&self) -> Result<bool, Failure> {
        Ok(environment::chosen_export(self.request.export.as_deref(), self.project_export())?.is_none())
    }

    fn project_export(&self) -> &str {
        self.context.project.as_ref().map_or("", |project| &project.export)
    }

    /// The note about well-known variables that the job lacks, unless the user has chosen what it gets.
    pub(super) fn unexported_note(&self, body: &v1::Body) -> Option<String> {
        if self.context.project.is_some() || self.request.no_project || self.request.export.is_some() {
            return None;
        }
        environment::unexported_note(&body.env)
    }

    /// The directory of this machine that corresponds to the one in which the job starts.
    pub(super) fn local_directory(&self, body: &v1::Body) -> PathBuf {
        if !body.cwd.is_empty() {
            return PathBuf::from(&body.cwd);
        }
        if let Some(parent) = &self.request.parent {
            return Path::new(&parent.root).join(&parent.directory);
        }
        let here = std::env::current_dir().unwrap_or_default();
        match self.upload_dir().map(std::fs::canonicalize) {
            Some(Ok(upload)) if !here.starts_with(&upload) => upload,
            _ => here,
        }
    }

    /// The warning about mail types that have no effect.
    pub fn mail_warning(&self) -> Option<String> {
        mail::ignored_types_warning(&self.request)
    }

    /// The spec for a cluster, which can't simulate a node for the job.
    pub fn cluster_spec(&mut self, retries: u32, global: &Global) -> Result<v1::JobSpec, Failure> {
        self.reject_simulated_gpus()?;
        if self.slurm.is_some() {
            let spec = self.spec(retries, None)?;
            return child::refuse_slurm_child(&spec, global).map(|()| spec);
        }
        self.request.parent = self.find_parent(global)?;
        if self.request.parent.is_some() {
            self.request.upload = None;
        }
        self.spec(retries, None)
    }

    /// The job in whose own directory this one would start, if it had no inputs.
    fn find_parent(&self, global: &Global) -> Result<Option<ParentJob>, Failure> {
        if crate::connect::enclosing_job(global).is_none() {
            return Ok(None);
        }
        let rule = match self.upload_dir() {
            None => self.start_without_files(None)?,
            // The project's file came with the parent's upload. Another one would hold the parent's results too.
            Some(dir) if self.is_default_upload(dir) && child::parent_at(dir, global).is_some() => Some(Start::Here),
            Some(_) => return Ok(None),
        };
        let (start, _) = directory::resolve(&self.request.chdir, &self.request.command, rule)?;
        if start.is_empty() && rule.or(settings::start()?).is_none() {
            return Ok(child::parent_named_by(&self.request.command, global));
        }
        Ok(child::parent_at(&start, global))
    }

    /// A job that may go to a partner cluster depends on its upload.
    fn is_default_upload(&self, dir: &str) -> bool {
        self.context.default_upload.as_deref() == Some(dir) && !self.request.is_federated()
    }

    /// Whether the job's code is a copy, for which the active Python environment is not meant, or which lacks it.
    pub(super) fn leaves_environment_behind(&self) -> bool {
        self.upload_dir().is_some() || self.request.parent.is_some() && child::lacks_active_environment()
    }

    /// Only `ares dev` takes `--gpus sim:NAME`.
    pub fn reject_simulated_gpus(&self) -> Result<(), Failure> {
        if let Some(node) = self.machine() {
            return Err(Failure::usage(format!("--gpus {node:?} is not a number of GPUs"))
                .advise("to simulate a node, use `ares agent --gpus` or `ares dev --gpus`"));
        }
        Ok(())
    }

    /// Adjusts times relative to now to the cluster's clock, in case this machine's is wrong, and asks it for the ids of
    /// parents. Pins are left pending.
    pub async fn resolve_with_cluster(&self, client: &Client, spec: &mut v1::JobSpec) -> Result<(), Failure> {
        spec.explicit_options = explicit_options(&|field| self.given.0.iter().any(|given| given == field));
        spec.begin_unix_ms += ahead_ms(client, self.request.begin.text()).await?;
        spec.deadline_unix_ms += ahead_ms(client, self.request.deadline.text()).await?;
        if let Some(parents) = dependencies::resolve_ids(client, &texts(&self.request.after)).await? {
            spec.after = parents;
        }
        inputs::resolve_ids(client, &self.request.input, spec).await?;
        require_level_of(client, spec).await?;
        add_parent_input(client, spec).await?;
        self.send_upload(client, spec).await
    }

    fn upload_dir(&self) -> Option<&str> {
        self.request.upload.as_deref().filter(|dir| !dir.is_empty())
    }

    /// Sends the directory of `--upload`, if any, and names its archive in the spec.
    pub async fn send_upload(&self, client: &Client, spec: &mut v1::JobSpec) -> Result<(), Failure> {
        let of_project = self.context.project.iter().flat_map(|project| &project.env_files);
        let env_files: Vec<PathBuf> =
            of_project.chain(&self.request.env_file).flat_map(std::fs::canonicalize).collect();
        match self.upload_dir() {
            Some(dir) if self.is_dry_run => crate::upload::preview(client, dir, env_files, spec).await,
            Some(dir) => crate::upload::send(client, dir, env_files, spec).await,
            None => Ok(()),
        }
    }

    /// `spec` as these options made it at the time of `first`: `now+1h`, `23:30`, `last` and spans of ids meant something else
    /// then, and a file that the command names may be the job's own output.
    pub fn as_first_submitted(&self, first: v1::JobSpec, mut spec: v1::JobSpec) -> v1::JobSpec {
        inputs::restore_aliases(&self.request.input, &first, &mut spec);
        let moves = |time: &str| !time.is_empty() && !time.contains('-');
        if moves(self.request.begin.text()) && first.begin_unix_ms != 0 {
            spec.begin_unix_ms = first.begin_unix_ms;
        }
        if moves(self.request.deadline.text()) && first.deadline_unix_ms != 0 {
            spec.deadline_unix_ms = first.deadline_unix_ms;
        }
        let kinds = |all: &[v1::After]| -> std::collections::BTreeSet<_> {
            all.iter().map(|it| (it.kind.clone(), it.delay_ms)).collect()
        };
        if dependencies::has_aliases(&texts(&self.request.after)) && kinds(&first.after) == kinds(&spec.after) {
            spec.after = first.after;
        }
        let was_fresh = first.body.is_some_and(|body| body.cwd.is_empty());
        if let Some(body) = spec.body.as_mut().filter(|body| was_fresh && body.cwd_inode != 0) {
            (body.cwd, body.cwd_inode) = (String::new(), 0);
        }
        spec
    }

    /// The spec as it is sent; `retries` and `start` apply where the options name none.
    pub fn spec(&self, retries: u32, start: Option<Start>) -> Result<v1::JobSpec, Failure> {
        self.check_types()?;
        self.check_directories()?;
        self.check_command()?;
        self.check_numbers()?;
        let mut request = self.resolve(start)?;
        request.retries.get_or_insert(retries);
        let mut spec = request.into_spec();
        if let Some(slurm) = self.slurm {
            slurm.apply(&mut spec, &self.set_variables()?);
        }
        Ok(spec)
    }

    /// Parses each [`Input`] and adds what comes from the user's machine. Other fields pass through unchanged.
    fn resolve(&self, start: Option<Start>) -> Result<JobRequest, Failure> {
        let mut request = self.request.clone();
        // An empty value only overrides a default.
        request.gpu_type.retain(|name| !name.is_empty());
        request.mount.retain(|mount| !matches!(mount, Input::Text(text) if text.is_empty()));
        request.nodelist = node_names("--nodelist", &request.nodelist)?;
        request.exclude = node_names("--exclude", &request.exclude)?;
        request.lease_ttl.parse_optional(|text| lease_ms("--lease-ttl", text))?;
        request.kill_grace.parse_optional(|text| duration_ms("--kill-grace", text))?;
        request.stall_timeout.parse_optional(stall_timeout_ms)?;
        request.stall_startup.parse_optional(|text| with_unit_ms("--stall-startup", text))?;
        request.mem.parse_optional(|text| size_mib("--mem", text))?;
        request.min_gpu_mem.parse_optional(|text| gpu_memory_mib("--min-gpu-mem", text))?;
        request.gpu_mem.parse_optional(|text| gpu_memory_mib("--gpu-mem", text))?;
        request.min_bandwidth.parse_optional(rate_mbps)?;
        request.time_limit.parse_optional(|text| with_unit_ms("--time-limit", text))?;
        request.checkpoint_signal.parse_optional(|text| parse_signal("--checkpoint-signal", text))?;
        request.retry_initial.parse(|text| duration_ms("--retry-initial", text))?;
        request.retry_max.parse(|text| duration_ms("--retry-max", text))?;
        request.label = parse_pairs(&request.label, parse_labels)?.into_iter().map(Input::Value).collect();
        (request.chdir, request.cwd_inode) = directory::resolve(&request.chdir, &request.command, self.start(start)?)?;
        files::resolve_paths(&mut request)?;
        request.env = self.environment(&request.chdir)?;
        request.exported = self.exported_names(&request.env)?;
        request.signal.parse_optional(|text| parse_warning(text, self.request.time_limit.text()).map(Some))?;
        container::resolve(&mut request)?;
        request.begin.parse(|text| unix_ms("--begin", text))?;
        request.deadline.parse(|text| unix_ms("--deadline", text))?;
        request.after =
            dependencies::parse(&texts(&request.after))?.into_iter().map(|it| Input::Value(it.into())).collect();
        let is_array = request.array.is_some() || request.items.is_some();
        request.input.iter_mut().try_for_each(|input| input.parse(|text| inputs::parse(text, is_array)))?;
        files::resolve_array(&mut request)?;
        federation::resolve(&mut request)?;
        mail::resolve(&mut request);
        if request.parent.is_some() {
            request.chdir.clear();
            request.cwd_inode = 0;
        }
        if request.name.is_empty()
            && request.script.is_empty()
            && let Some(name) = default_name::from_command(&request.command)
        {
            // In its environment the job keeps the program's name, which scripts use in paths.
            (request.name, request.known_as) = (name, default_name::from_program(&request.command));
        }
        Ok(request)
    }

    fn start(&self, start: Option<Start>) -> Result<Option<Start>, Failure> {
        // A child's paths are written as its parent sees them, and its agent translates them.
        if self.request.parent.is_some() {
            return Ok(Some(Start::Here));
        }
        if self.upload_dir().is_some() || !self.request.input.is_empty() {
            return Ok(Some(Start::Fresh));
        }
        self.start_without_files(start)
    }

    /// A script and a shell start in the current directory, unless a setting says otherwise.
    fn start_without_files(&self, start: Option<Start>) -> Result<Option<Start>, Failure> {
        if self.slurm.is_some() {
            return Ok(Some(Start::Here));
        }
        let start = start.or(self.context.start.filter(|_| settings::Key::Start.variable_value().is_none()));
        let is_here = start.is_none() && (self.has_terminal || !self.request.script.is_empty());
        Ok(if is_here { settings::start()?.or(Some(Start::Here)) } else { start })
    }

    fn environment(&self, cwd: &str) -> Result<Vec<Input<(String, String)>>, Failure> {
        let origin = if self.has_image() {
            environment::Origin::Image
        } else if self.leaves_environment_behind() {
            environment::Origin::Upload
        } else {
            environment::Origin::Node
        };
        let mut env = environment::exported(self.request.export.as_deref(), self.project_export(), origin)?;
        env.extend(self.file_env.clone());
        env.extend(self.set_variables()?);
        if env.contains_key("PATH") {
            // A PATH that the user chose stays as it is.
            env.remove(proto::PATH_IN_HOME);
        }
        if let Some(script) = &self.context.script_path {
            let starts_here = directory::current().is_ok_and(|here| here.as_os_str() == cwd);
            if let Some(entry) =
                python_path::entry(script, &self.request.script, starts_here, self.upload_dir().is_some())
            {
                let own = env.remove(python_path::VARIABLE).filter(|own| !own.is_empty());
                let entries: Vec<String> = std::iter::once(entry).chain(own).collect();
                env.insert(python_path::VARIABLE.to_owned(), entries.join(":"));
            }
        }
        Ok(env.into_iter().map(Input::Value).collect())
    }

    /// The variables that the request itself sets.
    fn set_variables(&self) -> Result<HashMap<String, String>, Failure> {
        parse_pairs(&self.request.env, environment::parse_env_flags)
    }

    /// The names in the job's environment to which its user has not given a value.
    fn exported_names(&self, env: &[Input<(String, String)>]) -> Result<Vec<String>, Failure> {
        let flags = self.set_variables()?;
        let mut names = Vec::new();
        for variable in env {
            if let Input::Value((name, _)) = variable
                && !flags.contains_key(name)
                && !self.file_env.contains_key(name)
            {
                names.push(name.clone());
            }
        }
        Ok(names)
    }

    fn check_types(&self) -> Result<(), Failure> {
        if self.request.total_gpus().is_some_and(|(_, types)| !types.is_empty()) && !self.request.gpu_type.is_empty() {
            return Err(Failure::usage("--gpus and --gpu-type both specify GPU types").advise("omit --gpu-type"));
        }
        Ok(())
    }

    /// `--persist=false` would turn the option on, for a directory of that name.
    fn check_directories(&self) -> Result<(), Failure> {
        for (flag, dir) in [("--upload", &self.request.upload), ("--persist", &self.request.persist)] {
            if let Some(dir) = dir.as_deref().filter(|dir| is_boolean_word(dir)) {
                return Err(Failure::usage(format!("{flag} takes a directory, not {dir}")).advise(format!(
                    "write {flag} alone to turn it on, {flag}= to turn it off, or {flag}=./{dir} for a directory of that name"
                )));
            }
        }
        Ok(())
    }

    fn check_command(&self) -> Result<(), Failure> {
        let Some(program) = self.request.command.first() else {
            let advice = match is_waiting() {
                true => "use ares run -- bash for a piped script, or put the command after --, such as: -- bash job.sh",
                false => "put it after --, such as: -- python3 train.py",
            };
            let advice = files::missing_command(&self.request).unwrap_or_else(|| advice.to_owned());
            return Err(Failure::usage("no command is given").advise(advice));
        };
        if program.is_empty() {
            let advice = "check for an empty shell variable; put the command after --, such as: -- python3 train.py";
            return Err(Failure::usage("the command is empty").advise(advice));
        }
        Ok(())
    }

    fn check_numbers(&self) -> Result<(), Failure> {
        let JobRequest { gpus_per_node, ranks_per_node: ranks, retry_multiplier, .. } = self.request;
        if self.requests_share() && ranks > 1 {
            return Err(Failure::usage("a share of a GPU runs a single rank").advise("remove --ranks-per-node"));
        }
        if self.request.total_gpus().is_some() && !self.request.gpu_mem.text().is_empty() {
            return Err(Failure::usage("--gpu-mem requests a share of one GPU, and cannot be combined with --gpus")
                .advise("--min-gpu-mem selects whole GPUs by their memory"));
        }
        let gpus = self.request.total_gpus().map_or(gpus_per_node, |(count, _)| count.least);
        if !gpus.is_multiple_of(ranks) {
            return Err(Failure::usage(format!(
                "{gpus} GPUs on a node cannot be shared evenly by {ranks} processes (--ranks-per-node)"
            ))
            .advise("make one a multiple of the other"));
        }
        if !(1.0..=100.0).contains(&retry_multiplier) {
            return Err(Failure::usage(format!("--retry-multiplier {retry_multiplier} must be from 1 to 100")));
        }
        Ok(())
    }
}

/// Requires a unit, since a plain number is more likely meant as GB than as MiB.
fn gpu_memory_mib(option: &str, text: &str) -> Result<u64, Failure> {
    let mib = size_mib(option, text)?;
    match text.ends_with(char::is_alphabetic) {
        true => Ok(mib),
        false => Err(Failure::usage(format!("{option} {text:?} needs a unit")).advise("for example, 10G")),
    }
}

/// `USR1@10m`: a signal, and how long before the time limit it is sent.
fn parse_warning(text: &str, time_limit: &str) -> Result<Warning, Failure> {
    const OPTION: &str = "--signal";
    let (name, before) = text.split_once('@').unwrap_or((text, "1m"));
    // Slurm's `B:USR1` is for the script's shell alone.
    let (name, batch) = name.strip_prefix("B:").map_or((name, false), |name| (name, true));
    let warning = Warning { signal: parse_signal(OPTION, name)?, before_ms: duration_ms(OPTION, before)?, batch };
    if (1..=warning.before_ms).contains(&optional_ms("--time-limit", time_limit)?) {
        let what = format!("--signal {text}: the time limit is only {time_limit}");
        return Err(Failure::usage(what).advise("use a shorter time after @"));
    }
    Ok(warning)
}

/// `USR1`, `SIGUSR1` or `10`.
pub fn parse_signal(option: &str, text: &str) -> Result<u32, Failure> {
    signal_number(text).ok_or_else(|| {
        Failure::usage(format!("{option} {text:?} is not a valid signal")).advise("for example, USR1 or TERM")
    })
}
