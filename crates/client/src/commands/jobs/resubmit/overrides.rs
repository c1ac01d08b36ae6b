//! The options of `submit` on the command line of `resubmit`. The old job is turned back into flags, which the new ones
//! override as they do a script's, so both commands share one parser.

use api_model::request::{Flags, defaults::RETRIES, pins};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use proto::{Client, v1};

use crate::exit::{CONFLICT, Failure, in_one_line};
use crate::job::{self, JobArgs, ProjectDefaults, flags};
use crate::job_sources::command_line::parse_options;
use crate::job_sources::directives::{Directive, merged};
use crate::job_sources::job_file::project;
use crate::settings::Start;

/// `resubmit` defines these itself, since its request has fields for them.
const OWN_OPTIONS: [&str; 2] = ["time-limit", "mem"];
/// Options that would redefine the tasks, or that only concern files.
const UNSUPPORTED: [&str; 4] = ["array", "each-line", "from-json", "file"];
/// The value of a bare `--upload` until the project is read. No argument can contain it.
const DEFAULT_UPLOAD: &str = "\0";

#[derive(Debug, Default)]
pub struct Overrides {
    options: Vec<Directive>,
    /// Left out of a new upload.
    project_env_files: Vec<String>,
    /// Replaces the old command unless empty.
    pub command: Vec<String>,
}

fn arguments() -> Vec<Arg> {
    let all = <JobArgs as clap::Args>::augment_args(Command::new("job"));
    all.get_arguments().filter(|arg| arg.get_long().is_none_or(|name| !OWN_OPTIONS.contains(&name))).cloned().collect()
}

impl clap::Args for Overrides {
    fn augment_args(command: Command) -> Command {
        let mark =
            |arg: Arg| if arg.get_long() == Some("upload") { arg.default_missing_value(DEFAULT_UPLOAD) } else { arg };
        // Their help states defaults that do not apply here.
        command.args(arguments().into_iter().map(|arg| mark(arg).hide(true)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Overrides {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut overrides = Self::default();
        overrides.update_from_arg_matches(matches)?;
        Ok(overrides)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for arg in arguments() {
            let id = arg.get_id().as_str();
            if matches.value_source(id) != Some(ValueSource::CommandLine) {
                continue;
            }
            let values = matches.get_raw(id).into_iter().flatten().map(|value| value.to_string_lossy().into_owned());
            match arg.get_long() {
                None => self.command = values.collect(),
                Some(name) if arg.get_action().takes_values() => {
                    self.options.push(directive(name, values.map(|value| format!("--{name}={value}")).collect()));
                }
                Some(name) => self.options.push(directive(name, vec![format!("--{name}")])),
            }
        }
        Ok(())
    }
}

fn directive(name: &str, words: Vec<String>) -> Directive {
    Directive { option: name.to_owned(), words, at: 0..0 }
}

impl Overrides {
    pub fn is_empty(&self) -> bool {
        self.options.is_empty() && self.command.is_empty()
    }

    pub fn has(&self, name: &str) -> bool {
        self.options.iter().any(|directive| directive.option == name)
    }

    /// Rejects unsupported options, and reads `--env-file`, which may be a pipe, once for all jobs.
    pub fn prepare(&mut self) -> Result<(), Failure> {
        if let Some(name) = UNSUPPORTED.into_iter().find(|name| self.has(name)) {
            return Err(Failure::usage(format!("resubmit does not support --{name}"))
                .advise("use ares submit, or select tasks by ID, such as 17_3-5"));
        }
        let reads_project = self.has("upload") && !self.has("no-project");
        let (dir, env_files) = if reads_project { project::upload_defaults()? } else { (None, Vec::new()) };
        self.project_env_files = env_files;
        for word in self.options.iter_mut().flat_map(|directive| &mut directive.words) {
            *word = word.replace(DEFAULT_UPLOAD, dir.as_deref().unwrap_or("."));
        }
        let files = self.options.iter().filter(|directive| directive.option == "env-file");
        let env = job::env_file::read(&files.flat_map(Directive::values).collect::<Vec<_>>())?;
        if !env.is_empty() {
            let words = env.iter().map(|(name, value)| format!("--env={name}={value}")).collect();
            self.options.insert(0, directive("env", words));
        }
        Ok(())
    }

    /// The old job with the overrides. Its environment has only the new variables: the cluster adds the old ones.
    pub async fn apply(&self, client: &Client, mut old: v1::JobSpec, is_dry_run: bool) -> Result<v1::JobSpec, Failure> {
        // As a flag, the old archive would become a new upload of the current directory.
        let old_upload = old.body.as_mut().and_then(|body| body.upload.take()).filter(|_| !self.has("upload"));
        if old_upload.is_some() && self.has("chdir") {
            return Err(Failure::usage("--chdir cannot be combined with the job's old upload")
                .advise("add --upload for a new one, or --upload= for none"));
        }
        let parent = old.body.as_mut().and_then(|body| body.parent.take());
        if parent.is_some() && self.has("chdir") {
            return Err(Failure::usage(
                "the job runs in a copy of another job's directory, which --chdir cannot change",
            )
            .advise("use ares submit"));
        }
        // A child's inputs hold its code, so `--input` only adds to them.
        let mut inherited = Vec::new();
        if parent.is_some() {
            inherited = std::mem::take(&mut old.body.get_or_insert_default().inputs);
        }
        let old_pins = self.kept_pins(&old);
        let mut job = self.parse(&old)?;
        job.is_dry_run = is_dry_run;
        job.context.project = Some(ProjectDefaults { env_files: self.project_env_files.clone(), ..Default::default() });
        let mut spec = job.spec(RETRIES, Some(Start::Fresh))?;
        self.restore(old, &mut spec);
        if !self.command.is_empty() || self.has("env") || self.has("ranks-per-node") {
            job::checks::check_resubmission(&job, &spec)?;
        }
        job.resolve_with_cluster(client, &mut spec).await?;
        pins::apply(&mut spec, old_pins.into_iter().chain(std::iter::repeat(pins::PENDING)));
        let body = spec.body.get_or_insert_default();
        if old_upload.is_some() {
            body.upload = old_upload;
        }
        body.parent = parent;
        inherited.append(&mut body.inputs);
        body.inputs = inherited;
        Ok(spec)
    }

    /// In an old input, `@now` means the time of the first submission.
    fn kept_pins(&self, old: &v1::JobSpec) -> Vec<u64> {
        if self.has("input") {
            return Vec::new();
        }
        old.body.iter().flat_map(|body| &body.inputs).map(|input| input.pin).filter(|pin| *pin != 0).collect()
    }

    fn parse(&self, old: &v1::JobSpec) -> Result<JobArgs, Failure> {
        let body = old.body.as_ref().ok_or_else(|| Failure::new(CONFLICT, "only its owner can resubmit a job"))?;
        let has_total = old.shape.as_ref().is_some_and(|shape| shape.nodes == 0 || shape.is_gpu_share());
        if has_total && self.has("nodes") && !self.has("gpus-per-node") {
            return Err(Failure::usage("--nodes replaces the job's --gpus").advise("add --gpus-per-node"));
        }
        let definitions = job::definitions();
        let (kept, _) = parse_options(&definitions, &flags::to_words(Flags::from_spec(old.clone())));
        let kept = kept.iter().map(Directive::from).collect();
        let (exports, options): (Vec<_>, Vec<_>) =
            merged(vec![kept, self.options.clone()]).into_iter().partition(|directive| directive.option == "export");
        // The job keeps its Python environment, whichever one is active now.
        let export = format!("--export=none,{}", exports.iter().flat_map(Directive::values).collect::<String>());
        let words = options.iter().flat_map(|directive| &directive.words).map(String::as_str);
        let command = if self.command.is_empty() { &body.argv } else { &self.command };
        let job = job::parse(words.chain([export.as_str(), "--"]).chain(command.iter().map(String::as_str)))
            .map_err(|error| Failure::usage(in_one_line(&error)))?;
        job.reject_simulated_gpus()?;
        Ok(job)
    }

    /// Copies what flags cannot express.
    fn restore(&self, old: v1::JobSpec, spec: &mut v1::JobSpec) {
        let (old_body, body) = (old.body.unwrap_or_default(), spec.body.get_or_insert_default());
        if !self.has("chdir") && body.cwd == old_body.cwd {
            body.cwd_inode = old_body.cwd_inode;
        }
        let v1::Attached { script, items, json_items, known_as, once, slurm, .. } =
            old_body.attached.unwrap_or_default();
        let attached = v1::Attached {
            once,
            slurm,
            script: if self.command.is_empty() { script } else { String::new() },
            known_as: if self.has("name") { String::new() } else { known_as },
            items,
            json_items,
            ..body.attached.take().unwrap_or_default()
        };
        spec.shape.get_or_insert_default().whole_nodes = old.shape.as_ref().is_some_and(|shape| shape.whole_nodes);
        // A batch script for one node could not use GPUs on others.
        if once && self.has("gpus") && old.shape.is_some_and(|shape| shape.nodes == 1) {
            spec.shape.get_or_insert_default().nodes = 1;
        }
        body.attached = (attached != v1::Attached::default()).then_some(attached);
        spec.queue = old.queue;
    }
}
