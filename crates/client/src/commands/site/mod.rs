//! `ares site`: the cluster's configuration as one TOML file.
//!
//! `file` reads it into flags of `ares tenant set` and similar commands, and `request` parses them with those commands'
//! code. The leader validates the whole and returns the configuration before and after, which `export` formats and
//! `diff` compares.

mod diff;
mod export;
mod file;
mod import;
mod request;
mod rules;
mod schema;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use proto::v1;
use vocabulary::Cause;
use vocabulary::site::TENANTS;

use super::policies::{exceeding_jobs, object_key, warnings};
use crate::connect::calls::read_mode;
use crate::connect::feature_level::require_level_of;
use crate::connect::refusal::describe;
use crate::connect::{client, runtime};
use crate::exit::{FAILURE, Failure, Outcome};
use crate::global::Global;
use crate::output::humanize::counted;
use crate::output::{self, Format};
use crate::user_text::excerpt::Source;
use file::Object;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
The file has the policy, job defaults, tenants, priority classes, partitions,
rules, licenses and roles. A key that an object omits returns to its default.

EXAMPLES:
  ares site export >site.toml
  ares site diff site.toml
  ares site apply site.toml")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Print the cluster's configuration
    Export,
    /// Validate a file and show what applying it would change; exits with 1 if anything would
    Diff(FileArgs),
    /// Make the cluster match a file, entirely or not at all
    Apply(FileArgs),
    /// Translate a Slurm configuration into a site file, and print it
    Import(import::Args),
    /// Print the JSON Schema of the file, for editors
    Schema,
}

#[derive(Debug, clap::Args)]
struct FileArgs {
    /// The site file, or - for stdin
    #[arg(value_name = "FILE")]
    file: String,
    /// Also remove the objects that the file does not list
    #[arg(long)]
    prune: bool,
}

pub fn run(args: Args, global: Global) -> Outcome {
    match args.verb {
        Verb::Diff(args) => return apply(&args, true, &global),
        Verb::Apply(args) => return apply(&args, false, &global),
        Verb::Import(args) => return import::run(&args, global.output),
        Verb::Schema => output::data_line(format!("{:#}", schema::schema())),
        Verb::Export => {
            let client = client(&global)?;
            let site = runtime()?.block_on(client.get_site(v1::GetSiteRequest { read: read_mode(false) }))?;
            let objects = export::objects(site);
            match global.output {
                Format::Table => output::data(&export::to_toml(&objects)),
                Format::Json | Format::Jsonl => output::json(&export::to_json(&objects)),
                Format::Name => objects.iter().for_each(|object| output::data_line(object.path())),
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn apply(args: &FileArgs, dry_run: bool, global: &Global) -> Outcome {
    let source = Source::read(&args.file)?;
    let objects = file::parse(&source)?;
    request::build(&objects).map_err(|failure| locate(&source, &objects, failure, &|it| request::build(it).err()))?;
    let client = client(global)?;
    let runtime = runtime()?;
    let send = |objects: &[Object], dry_run: bool| -> Result<v1::ApplySiteReply, Failure> {
        let mut site = request::build(objects)?;
        if args.prune {
            site.rules.get_or_insert_default();
        }
        let request =
            v1::ApplySiteRequest { request_id: proto::request_id(), site: Some(site), prune: args.prune, dry_run };
        runtime.block_on(require_level_of(&client, &request))?;
        Ok(runtime.block_on(client.apply_site(request))?)
    };
    let reply =
        send(&objects, dry_run).map_err(|failure| locate(&source, &objects, failure, &|it| send(it, true).err()))?;
    let warnings = runtime.block_on(warnings::about_file(&client, &reply));
    let [before, after] = [reply.before, reply.after].map(|site| export::objects(site.unwrap_or_default()));
    let changes = diff::changes(&before, &after);
    diff::print(&changes, global.output);
    warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    exceeding_jobs::warn(&reply.exceeding);
    let count = counted(changes.len() as u32, "object");
    let summary = match (changes.is_empty(), dry_run) {
        (true, _) => "No changes.".to_owned(),
        (false, true) => format!("{count} would change."),
        (false, false) => format!("Changed {count}."),
    };
    eprintln!("{summary}");
    let is_listed = |it: &export::Object| objects.iter().any(|own| own.section == it.section && own.name == it.name);
    let is_built_in = |it: &export::Object| it.name.is_empty() || (it.section == TENANTS && it.name == "default");
    let unlisted: Vec<String> =
        after.iter().filter(|it| !is_listed(it) && !is_built_in(it)).map(|it| it.path()).collect();
    if !args.prune && !unlisted.is_empty() {
        eprintln!("Not in the file, and kept without --prune: {}.", unlisted.join(", "));
    }
    Ok(if dry_run && !changes.is_empty() { ExitCode::from(FAILURE) } else { ExitCode::SUCCESS })
}

/// Adds the line to the refusal of an object. The key at fault is the one without which `validate` accepts the object,
/// or at least refuses it differently.
fn locate(
    source: &Source,
    objects: &[Object],
    failure: Failure,
    validate: &dyn Fn(&[Object]) -> Option<Failure>,
) -> Failure {
    let Some(Cause::InvalidSiteObject { section, name }) = failure.cause.as_deref() else { return failure };
    let (path, detail) = (object_key::path(section, name), describe(&failure));
    let Some(index) = objects.iter().position(|object| object.section == section && object.name == *name) else {
        return Failure { message: format!("{}: {path}, which the file omits: {detail}", source.name), ..failure };
    };
    let (mut accepted, mut different) = (None, None);
    for (position, setting) in objects[index].settings.iter().enumerate() {
        let mut trial = objects.to_vec();
        trial[index].settings.remove(position);
        match validate(&trial).filter(|other| other.cause == failure.cause) {
            None => accepted = Some(&setting.at),
            // A local error in place of the cluster's only says that the key is required.
            Some(other) if other.message != failure.message && other.reason.is_empty() == failure.reason.is_empty() => {
                different = different.or(Some(&setting.at));
            }
            Some(_) => {}
        }
    }
    let span = accepted.or(different).unwrap_or(&objects[index].span);
    let located = source.error_at(span, format!("{path}: {}", detail.trim_start_matches("--")));
    Failure { message: located.message, excerpt: located.excerpt, ..failure }
}
