//! The command line that submits a job again, built from the cluster's record of the job.

use proto::v1;

use super::out_of_memory;
use super::outcome::is_skipped_alone;
use crate::array::all_indexes;
use crate::job::container::typed;
use crate::job::environment::{ROOTS, is_activated};
use crate::job::title;
use crate::output::humanize::{labelled, numbered, quoted, signal_name, spelled};
use crate::values::spelled_mib;

/// The defaults of `ares submit`, which the line leaves out.
const RETRIES: u32 = 3;
const RETRY_MS: (u64, u64) = (1_000, 300_000);
const MULTIPLIER_MILLI: u32 = 2_000;
const GRACE_MS: u64 = 30_000;

/// Leaves out the environment, times and dependencies. A job that ran out of memory gets more. `None` for a job that read
/// input piped to `ares run`, or was typed to.
/// `site_lease_ms`: the lease of jobs that name none.
pub fn line(job: &v1::Job, site_lease_ms: u64) -> Option<String> {
    let v1::JobSpec {
        name,
        priority,
        shape,
        limit_ms,
        lease_ttl_ms,
        kill_grace_ms,
        retry,
        labels,
        tenant,
        queue: _,
        body,
        image,
        hold: _,
        begin_unix_ms: _,
        deadline_unix_ms: _,
        after: _,
        priority_class,
        checkpoint_signal,
        reservation,
        array,
        nice,
        devices,
        abroad,
    } = job.spec.clone()?;
    let v1::Body {
        argv,
        env: _,
        cwd,
        cwd_inode: _,
        input: _,
        gpu_indexes,
        no_rank_variables,
        mounts,
        workdir,
        // Told by `without`.
        container_env: _,
        terminal: _,
        warning,
        attached,
    } = body.filter(|body| !body.input && !body.terminal)?;
    let attached = attached.unwrap_or_default();
    let v1::Attached {
        script,
        items,
        json_items,
        stdout,
        stderr,
        appends,
        known_as,
        once,
        slurm,
        mail_types,
        mail_user,
    } = attached;
    let program = argv.first()?.rsplit('/').next().unwrap_or_default();
    // A script that comes from a pipe has no name.
    let is_default = || script.is_empty() && title::of(&argv).as_deref().unwrap_or(program) == name;
    let has_own_name = known_as.is_empty() && !name.is_empty() && !is_default();
    let mut shape = shape?;
    if out_of_memory::was_short(job) {
        shape.mem_mib_per_rank = out_of_memory::next_mib(&shape);
    }
    let mix_types = shape.mix_types;
    let mut line = Line(vec!["ares".to_owned(), "submit".to_owned()]);
    line.say(has_own_name, "--name", name);
    line.say_shape(shape);
    line.say(!devices.is_empty(), "--device", numbered(&devices).join(","));
    line.say(gpu_indexes, "--gpu-ids", "index");
    line.say(no_rank_variables, "--rank-variables", "off");
    line.say(priority_class.is_empty() && priority != 0, "--priority", priority.to_string());
    line.say(!priority_class.is_empty(), "--priority-class", priority_class);
    line.say(nice != 0, "--nice", nice.to_string());
    line.say(!["", "default"].contains(&tenant.as_str()), "--tenant", tenant);
    line.say(!reservation.is_empty(), "--reservation", reservation);
    line.say(job.array_job_id != 0, "--array", job.array_index.to_string());
    line.say(array.is_some(), "--array", array.as_ref().map(indexes).unwrap_or_default());
    line.say(limit_ms > 0, "--time-limit", spelled(limit_ms));
    line.say_lease([0, site_lease_ms].contains(&lease_ttl_ms), lease_ttl_ms, kill_grace_ms);
    let signal = signal_name(checkpoint_signal);
    line.say(signal.is_some(), "--checkpoint-signal", signal.unwrap_or_default());
    let warning = warning.as_ref().and_then(warned);
    line.say(warning.is_some(), "--signal", warning.unwrap_or_default());
    line.say_retry(retry.unwrap_or_default());
    labelled(&labels).into_iter().for_each(|label| line.say(true, "--label", label));
    line.say(!cwd.is_empty(), "--chdir", cwd);
    line.say(!image.is_empty(), "--image", image);
    mounts.iter().for_each(|mount| line.say(true, "--mount", typed(mount)));
    line.say(!workdir.is_empty(), "--workdir", workdir);
    line.say(!stdout.is_empty(), "--stdout", stdout);
    line.say(!stderr.is_empty(), "--stderr", stderr);
    line.say(appends, "--open-mode", "append");
    line.say(!mail_types.is_empty(), "--mail-type", mail_types.join(","));
    line.say(!mail_user.is_empty(), "--mail-user", mail_user);
    line.say(slurm, "--compat", "slurm");
    line.0.extend(abroad.iter().flat_map(crate::job::abroad::options));
    line.0.extend(mix_types.then(|| "--mix-types".to_owned()));
    line.0.extend(once.then(|| "--once".to_owned()));
    let id = if job.array_job_id == 0 { job.id } else { job.array_job_id };
    let sweep = match (items.is_empty(), json_items) {
        (true, _) => String::new(),
        (_, false) => format!(" --each-line <(ares show {id} --items)"),
        (_, true) => format!(" --from-json <(ares show {id} --items)"),
    };
    Some(match script.is_empty() {
        true => format!("{}{sweep} -- {}", quoted(&line.0), quoted(&argv)),
        false => {
            let words = quoted(std::iter::once("-").chain(argv[1..].iter().map(String::as_str)));
            format!("ares show {id} --script | {}{sweep} {words}", quoted(&line.0))
        }
    })
}

/// `USR1@10m`.
fn warned(warning: &v1::Warning) -> Option<String> {
    Some(format!("{}@{}", signal_name(warning.signal)?, spelled(warning.before_ms)))
}

/// The words of a command line.
struct Line(Vec<String>);

impl Line {
    fn say(&mut self, is_said: bool, option: &str, value: impl Into<String>) {
        if is_said {
            self.0.extend([option.to_owned(), value.into()]);
        }
    }

    fn say_shape(&mut self, shape: v1::Shape) {
        let v1::Shape {
            nodes,
            ranks_per_node,
            gpus_per_rank,
            gpu_types,
            cores_per_rank,
            mem_mib_per_rank,
            min_bandwidth_mbps,
            // It stands behind the options with values.
            mix_types: _,
            topology,
            constraint,
            nodelist,
            exclude,
            most_gpus_per_rank,
        } = shape;
        let ranks = ranks_per_node.max(1);
        let (least, most) = (ranks * gpus_per_rank, ranks * most_gpus_per_rank);
        let range = if most > least { format!("{least}..{most}") } else { least.to_string() };
        self.say(nodes == 0, "--gpus", range);
        self.say(nodes > 1, "--nodes", nodes.to_string());
        self.say(nodes > 0 && least > 0, "--gpus-per-node", least.to_string());
        self.say(ranks > 1, "--ranks-per-node", ranks.to_string());
        self.say(!gpu_types.is_empty(), "--gpu-type", gpu_types.join(","));
        self.say(cores_per_rank > 0, "--cores", cores_per_rank.to_string());
        self.say(mem_mib_per_rank > 0, "--mem", spelled_mib(mem_mib_per_rank));
        self.say(min_bandwidth_mbps > 0, "--min-bandwidth", format!("{min_bandwidth_mbps}MB/s"));
        self.say(!topology.is_empty(), "--topology", topology);
        self.say(!constraint.is_empty(), "--constraint", constraint);
        self.say(!nodelist.is_empty(), "--nodelist", nodelist.join(","));
        self.say(!exclude.is_empty(), "--exclude", exclude.join(","));
    }

    /// `is_the_sites`: the job has the lease of jobs that name none.
    fn say_lease(&mut self, is_the_sites: bool, lease_ttl_ms: u64, kill_grace_ms: u64) {
        let grace_ms = if is_the_sites { GRACE_MS } else { GRACE_MS.min(lease_ttl_ms / 4) };
        self.say(!is_the_sites, "--lease-ttl", spelled(lease_ttl_ms));
        self.say(![0, grace_ms].contains(&kill_grace_ms), "--kill-grace", spelled(kill_grace_ms));
    }

    fn say_retry(&mut self, retry: v1::Retry) {
        let v1::Retry { max, initial_ms, mult_milli, max_ms, on_exit } = retry;
        self.say(max != RETRIES, "--retries", max.to_string());
        self.say(initial_ms != RETRY_MS.0, "--retry-initial", spelled(initial_ms));
        let multiplier = f64::from(mult_milli) / 1_000.0;
        self.say(mult_milli != MULTIPLIER_MILLI, "--retry-multiplier", multiplier.to_string());
        self.say(max_ms != RETRY_MS.1, "--retry-max", spelled(max_ms));
        let codes: Vec<String> = on_exit.iter().map(u32::to_string).collect();
        self.say(!codes.is_empty(), "--retry-on", codes.join(","));
    }
}

/// The job's own variables, whose values the cluster gives to agents alone: the line lacks them, and `ares resubmit` does not.
pub fn without(job: &v1::Job) -> Option<String> {
    const MAX_SHOWN: usize = 8;
    let v1::Body { env, container_env, .. } = job.spec.as_ref()?.body.as_ref()?;
    let id = job.id;
    let all = env.keys().chain(container_env.keys()).map(String::as_str);
    let reserved = [proto::restore::VARIABLE, proto::umask::VARIABLE];
    let mut names: Vec<&str> = all.filter(|name| !is_activated(name) && !reserved.contains(name)).collect();
    names.sort_unstable();
    let more = names.len().saturating_sub(MAX_SHOWN);
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    names.truncate(MAX_SHOWN);
    (!names.is_empty())
        .then(|| format!("{}{more}, which the job had: ares resubmit {id} runs it again with them", names.join(", ")))
}

/// The jobs that the job waited for: the line lacks them.
pub fn parents(job: &v1::Job) -> Option<String> {
    if is_skipped_alone(job) {
        return Some("--after aftercorr, which its array had: the new one waits for nothing".to_owned());
    }
    let after = &job.spec.as_ref()?.after;
    let typed: Vec<String> = after.iter().map(crate::output::humanize::parent).collect();
    (!typed.is_empty())
        .then(|| format!("--after {}, which the job had: the new one waits for nothing", typed.join(",")))
}

/// What to do before the line is typed, if the job had an activated environment: the line takes the one that is active there.
pub fn environment(job: &v1::Job) -> Option<String> {
    let env = &job.spec.as_ref()?.body.as_ref()?.env;
    let name = ROOTS.into_iter().find(|name| env.contains_key(*name))?;
    let id = job.id;
    Some(format!(
        "first the environment of the job ({name}), or it runs without; ares resubmit {id} runs it again with that"
    ))
}

/// `0-9,12%4`.
fn indexes(array: &v1::Array) -> String {
    let limit = if array.throttle == 0 { String::new() } else { format!("%{}", array.throttle) };
    format!("{}{limit}", all_indexes(&array.ranges))
}

#[cfg(test)]
mod tests {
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
    fn the_line_of_a_job_asks_for_the_same_job() {
        for line in [
            "submit -- python3 train.py",
            "submit --gpus 8..32 --gpu-type h100,a100 --mix-types -J run -- sh -c 'echo \"$X\" it'\\''s'",
            "submit -N 2 --gpus-per-node 8 --ranks-per-node 8 -c 4 --mem 16GiB --min-bandwidth 100GB/s -- x",
            "submit --topology rack:require --constraint 'ssd&rack!=r1' --nodelist a,b --exclude c -D /w -- x",
            "submit --gpu-ids index --rank-variables off -p -3 --nice 5 --tenant lab --reservation r -- x",
            "submit --priority-class low --array 0-9,12%4 -t 90m --lease-ttl 1h --kill-grace 2m -- x",
            "submit --checkpoint-signal USR1 --retries 0 --retry-initial 5s --retry-multiplier 1.5 -- x",
            "submit --signal USR1@10m -t 2h -- x",
            "submit --device solver --device fpga:2 -- x",
            "submit --retry-max 1h --retry-on 3,4 -l a=b -l c='d e' --lease-ttl 20s -- x -- y",
            "submit -D /w --image debian:12 --mount /data --mount /a:/b:ro --workdir /opt -- x",
            "submit -N 2 --rank-variables off --compat slurm --once -- x",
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
        assert!(without(&had).is_some_and(|told| told.starts_with("LR, which the job had")));
        assert!(
            environment(&had).is_some_and(|told| told.starts_with("first the environment of the job (VIRTUAL_ENV), "))
        );
        assert_eq!((without(&task), environment(&task)), (None, None));
        let leased = v1::Job { spec: Some(spec("submit --lease-ttl 10m --kill-grace 30s -- x")), ..Default::default() };
        assert_eq!(super::line(&leased, 600_000).as_deref(), Some("ares submit -- x"), "the site's own lease");
        assert_eq!(super::line(&leased, 900_000).as_deref(), Some("ares submit --lease-ttl 10m -- x"));
        let result = Some(v1::Result { cause: "OUT_OF_MEMORY".into(), ..Default::default() });
        let short = v1::Job { spec: Some(spec("submit --mem 200MiB -- x")), result, ..Default::default() };
        assert_eq!(super::line(&short, 900_000).as_deref(), Some("ares submit --mem 400MiB -- x"));
    }

    #[test]
    fn what_came_along_comes_from_the_cluster() {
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
