//! The command lines that run a job again, built from the cluster's record of the job.

use api_model::request::Flags;
use proto::v1;

use super::out_of_memory;
use crate::job::environment::{VIRTUAL_ENV_ROOTS, is_activated};
use crate::job::{default_name, flags};
use crate::output::humanize::quoted;
use crate::values::spelled_mib;

/// Continues from the job's files. A job that ran out of memory gets more.
pub fn command(job: &v1::Job) -> String {
    let shape = job.spec.as_ref().and_then(|spec| spec.shape.as_ref());
    let mib = shape.filter(|_| out_of_memory::was_short(job)).map_or(0, out_of_memory::next_mib);
    let more = if mib > 0 { format!(" --mem {}", spelled_mib(mib)) } else { String::new() };
    format!("ares resubmit {}{more}", crate::array::label(job))
}

/// Whether the job can run again at all: what was piped or typed to it is gone.
pub fn is_possible(job: &v1::Job) -> bool {
    job.spec.as_ref().and_then(|spec| spec.body.as_ref()).is_some_and(|body| !body.input && !body.terminal)
}

/// Leaves out the files, the environment, times and dependencies. A job that ran out of memory gets more. `None` for a job that read
/// input piped to `ares run`, or was typed to, and for a Slurm job or a child, which flags cannot describe.
/// `site_lease_ms`: the lease of jobs that name none.
pub fn line(job: &v1::Job, site_lease_ms: u64) -> Option<String> {
    let mut spec = job.spec.clone()?;
    let v1::Body { argv, attached, parent, .. } = spec.body.clone().filter(|body| !body.input && !body.terminal)?;
    let v1::Attached { script, items, json_items, known_as, once, slurm, .. } = attached.unwrap_or_default();
    if once || slurm || parent.is_some() {
        return None;
    }
    let program = api_model::job_name::of_program(argv.first()?);
    // A script that comes from a pipe has no name.
    let is_default = script.is_empty() && default_name::from_command(&argv).unwrap_or(program) == spec.name;
    if is_default || !known_as.is_empty() {
        spec.name.clear();
    }
    let shape = spec.shape.as_mut()?;
    if out_of_memory::was_short(job) {
        shape.mem_mib_per_rank = out_of_memory::next_mib(shape);
    }
    if spec.lease_ttl_ms == site_lease_ms {
        spec.lease_ttl_ms = 0;
    }
    if job.array_job_id != 0 {
        let ranges = vec![v1::IndexRange { first: job.array_index, last: job.array_index }];
        spec.array = Some(v1::Array { ranges, throttle: 0 });
    }
    let mut line = vec!["ares".to_owned(), "submit".to_owned()];
    line.extend(flags::to_words(Flags::from_spec(spec)));
    let id = if job.array_job_id == 0 { job.id } else { job.array_job_id };
    let sweep = match (items.is_empty(), json_items) {
        (true, _) => String::new(),
        (_, false) => format!(" --each-line <(ares show {id} --items)"),
        (_, true) => format!(" --from-json <(ares show {id} --items)"),
    };
    Some(match script.is_empty() {
        true => format!("{}{sweep} -- {}", quoted(&line), quoted(&argv)),
        false => {
            let words = quoted(std::iter::once("-").chain(argv[1..].iter().map(String::as_str)));
            format!("ares show {id} --script | {}{sweep} {words}", quoted(&line))
        }
    })
}

/// Names the variables that the suggested command lacks, since only agents get their values. `ares resubmit` keeps
/// them.
pub fn without(job: &v1::Job) -> Option<String> {
    const MAX_SHOWN: usize = 8;
    let v1::Body { env, container_env, .. } = job.spec.as_ref()?.body.as_ref()?;
    let id = job.id;
    let all = env.keys().chain(container_env.keys()).map(String::as_str);
    let reserved = [proto::restore::VARIABLE, proto::umask::VARIABLE];
    let mut names: Vec<&str> = all.filter(|name| !is_activated(name) && !reserved.contains(name)).collect();
    names.sort_unstable();
    names.dedup();
    let more = names.len().saturating_sub(MAX_SHOWN);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    names.truncate(MAX_SHOWN);
    (!names.is_empty())
        .then(|| format!("{}{more}, which the job had: ares resubmit {id} runs it again with them", names.join(", ")))
}

/// The jobs that the job waited for: the line lacks them.
pub fn parents(job: &v1::Job) -> Option<String> {
    if api_model::view::is_skipped_alone(job) {
        return Some("--after aftercorr, which its array had: the new job has no dependencies".to_owned());
    }
    let spec = job.spec.as_ref()?;
    // The line has the inputs, which imply their dependencies.
    let inputs = || spec.body.iter().flat_map(|body| &body.inputs).map(api_model::request::job_inputs::awaited_job);
    let is_implied = |after: &v1::After| after.kind == "afterok" && inputs().any(|id| id == after.job_id);
    let typed: Vec<String> =
        spec.after.iter().filter(|after| !is_implied(after)).map(crate::output::humanize::parent).collect();
    (!typed.is_empty())
        .then(|| format!("--after {}, which the job had: the new job has no dependencies", typed.join(",")))
}

/// What to do before the line is typed, if the job had an activated environment: the line takes the one that is active there.
pub fn environment(job: &v1::Job) -> Option<String> {
    let env = &job.spec.as_ref()?.body.as_ref()?.env;
    let name = VIRTUAL_ENV_ROOTS.into_iter().find(|name| env.contains_key(*name))?;
    let id = job.id;
    Some(format!("the job's environment ({name}) first, or use ares resubmit {id}, which keeps it"))
}

#[cfg(test)]
mod tests {
    use api_model::request::defaults::RETRIES;
    use clap::Parser;

    use super::*;
    use crate::job::JobArgs;
    use crate::settings::Start;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        job: JobArgs,
    }

    /// The job that a command line asks for, without the environment of the test.
    fn spec(line: &str) -> v1::JobSpec {
        let words = shlex::split(line).expect("whole quotes");
        let args = Line::try_parse_from(words).unwrap_or_else(|error| panic!("{line}: {error}"));
        let mut spec = args.job.spec(RETRIES, Some(Start::Fresh)).unwrap_or_else(|error| panic!("{line}: {error:?}"));
        spec.body.get_or_insert_default().env.clear();
        spec
    }

    #[test]
    fn the_printed_submit_command_reproduces_the_job_spec() {
        for line in [
            "submit -- python3 train.py",
            "submit --gpus 8..32 --gpu-type h100,a100 --mix-types -J run -- sh -c 'echo \"$X\" it'\\''s'",
            "submit -N 2 --gpus-per-node 8 --ranks-per-node 8 -c 4 --mem 16GiB --min-bandwidth 100GB/s -- x",
            "submit --topology rack:require --constraint 'ssd&rack!=r1' --nodelist a,b --exclude c -D /w -- x",
            "submit --gpu-ids index --rank-variables off -p -3 --nice 5 --tenant lab --reservation r -- x",
            "submit --priority-class low --array 0-9,12%4 -t 90m --lease-ttl 1h --kill-grace 2m -- x",
            "submit --checkpoint-signal USR1 --retries 0 --retry-initial 5s --retry-multiplier 1.5 -- x",
            "submit --rank-variables auto --signal B:USR1@10m --signal-scope first -- x",
            "submit --signal USR1@10m -t 2h -- x",
            "submit --device solver --device fpga:2 -- x",
            "submit --retry-max 1h --retry-on 3,4 -l a=b -l c='d e' --lease-ttl 20s -- x -- y",
            "submit -D /w --image debian:12 --mount /data --mount /a:/b:ro --workdir /opt -- x",
            "submit -N 2 --rank-variables off -- x",
            "submit --persist= --array 0-3 --input 17@now:out --input 18:data/%a.tar:ro -- x",
            "submit --cluster a,b --region eu --max-price 2.5 --data x:1GiB,y:5 --return-after 1m -- x",
            "submit --anywhere --stdout /o --stderr /e --open-mode append --mail-type ALL --mail-user a,b -- x",
        ] {
            let job = v1::Job { spec: Some(spec(line)), ..Default::default() };
            let again = super::line(&job, 900_000).expect("it has a command");
            let typed = again.strip_prefix("ares ").expect("it begins so");
            assert_eq!(Some(spec(typed)), job.spec, "{line}: {again}");
        }
        let job = v1::Job { spec: Some(spec("submit -- x")), ..Default::default() };
        assert_eq!(super::line(&job, 900_000).as_deref(), Some("ares submit -- x"));
        let task = v1::Job { array_job_id: 17, array_index: 5, ..job };
        assert_eq!(super::line(&task, 900_000).as_deref(), Some("ares submit --array 5 -- x"));
        let env = [("LR", ""), ("VIRTUAL_ENV", ""), ("ARES_PATH_PREPEND", "")];
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let body = v1::Body { env, ..Default::default() };
        let had = v1::Job { spec: Some(v1::JobSpec { body: Some(body), ..Default::default() }), ..Default::default() };
        assert!(without(&had).is_some_and(|hint| hint.starts_with("LR, which the job had")));
        assert!(environment(&had).is_some_and(|hint| hint.starts_with("the job's environment (VIRTUAL_ENV) first, ")));
        assert_eq!((without(&task), environment(&task)), (None, None));
        let leased = v1::Job { spec: Some(spec("submit --lease-ttl 10m --kill-grace 30s -- x")), ..Default::default() };
        assert_eq!(super::line(&leased, 600_000).as_deref(), Some("ares submit -- x"), "the site's own lease");
        assert_eq!(super::line(&leased, 900_000).as_deref(), Some("ares submit --lease-ttl 10m -- x"));
        let result = Some(v1::Result { cause: "OUT_OF_MEMORY".into(), ..Default::default() });
        let short = v1::Job { spec: Some(spec("submit --mem 200MiB -- x")), result, ..Default::default() };
        assert_eq!(super::line(&short, 900_000).as_deref(), Some("ares submit --mem 400MiB -- x"));
    }

    #[test]
    fn the_printed_submit_command_reads_scripts_and_items_from_ares_show() {
        let line = |command: &str, attached: v1::Attached| {
            let mut spec = spec(&format!("submit -J job.sh -- {command}"));
            spec.body.get_or_insert_default().attached = Some(attached);
            super::line(&v1::Job { id: 17, spec: Some(spec), ..Default::default() }, 900_000).unwrap_or_default()
        };
        let script = v1::Attached { script: "#!/bin/sh\n".into(), stdout: "/o/%j".into(), ..Default::default() };
        let wanted = "ares show 17 --script | ares submit --name job.sh --stdout '/o/%j' - 'a b'";
        assert_eq!(line("job.sh 'a b'", script), wanted);
        let sweep = v1::Attached { items: "1\n2".into(), json_items: true, ..Default::default() };
        assert_eq!(line("./job.sh", sweep), "ares submit --from-json <(ares show 17 --items) -- ./job.sh");
    }
}
