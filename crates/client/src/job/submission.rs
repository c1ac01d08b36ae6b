//! What a cluster makes of a job's description: it may be too old for some options, and refuse others.

use proto::{Client, trace, umask, v1};

use crate::connect::feature_level::{check_level, level};
use crate::connect::refusal::with_options;
use crate::exit::{Failure, USAGE};

/// Replicas of an earlier release silently drop fields that they don't know. So a job with such fields first asks for
/// the cluster's feature level: below theirs, an option that the user gave is refused, and a field that ares added is
/// left out. One of those is the span in which ares runs. The umask is added at every level.
pub async fn within_level(client: &Client, spec: &mut v1::JobSpec) -> Result<(), Failure> {
    let (nice, devices, image) = (spec.nice != 0, !spec.devices.is_empty(), !spec.image.is_empty());
    let after_start = spec.after.iter().any(|after| after.kind == "after");
    let may_leave = spec.abroad.is_some();
    let body = spec.body.get_or_insert_default();
    umask::export(&mut body.env);
    let has = |of: fn(&v1::Attached) -> &String| body.attached.as_ref().is_some_and(|it| !of(it).is_empty());
    let is = |of: fn(&v1::Attached) -> bool| body.attached.as_ref().is_some_and(of);
    let newer = [
        (nice, "--nice", 2),
        (after_start, "--after after:ID", 2),
        (devices, "--device", 2),
        (body.gpu_indexes, "--gpu-ids", 2),
        (body.no_rank_variables, "--rank-variables", 2),
        (image, "--image", 2),
        (may_leave, "a job in another cluster", 2),
        (body.terminal, "--pty", 2),
        (body.warning.is_some(), "--signal", 2),
        (has(|attached| &attached.script), "a script that travels with its job", 2),
        (has(|attached| &attached.items), "a task for each line or element", 2),
        (has(|attached| &attached.stdout), "--stdout", 2),
        (has(|attached| &attached.stderr), "--stderr", 2),
        (is(|attached| attached.once), "--once", 2),
        (is(|attached| attached.slurm), "--compat", 2),
        (is(|attached| !attached.mail_types.is_empty()), "--mail-type", 2),
    ];
    let [parent, state] = [trace::PARENT, trace::STATE].map(|name| std::env::var(name).ok());
    let traced = trace::variables(parent.as_deref(), state.as_deref());
    let is_plain = body.cwd_inode == 0 && !body.input && body.attached.is_none() && traced.is_empty();
    if !newer.iter().any(|(is_given, ..)| *is_given) && is_plain {
        return Ok(());
    }
    let level = level(client).await?;
    check_level(level, &newer)?;
    if level < 2 {
        if body.cwd_inode != 0 {
            // Without the inode a machine can't tell whether it has the same directory.
            (body.cwd, body.cwd_inode) = (String::new(), 0);
        }
        body.input = false;
        if body.attached.take().is_some() {
            // What is left of it comes with a name that ares chose.
            spec.name.clear();
        }
    } else {
        // Below level 2 a repetition from another span would be another request.
        trace::pass_on(traced, spec);
    }
    Ok(())
}

const OTHER_DEVICE: &str =
    "correct --device: ares nodes has the devices of machines, ares license list the licenses; --gpus asks for GPUs";

/// The options for the fields that a cluster may refuse.
const FLAGS: &[(&str, &str)] = &[
    ("gpu_indexes", "--gpu-ids"),
    ("no_rank_variables", "--rank-variables"),
    ("array", "--array"),
    ("checkpoint_signal", "--checkpoint-signal"),
    ("warning.signal", "--signal"),
    ("devices", "--device"),
    ("nice", "--nice"),
    ("shape.nodes", "--nodes"),
    ("shape.ranks_per_node", "--ranks-per-node"),
    ("shape.gpus_per_rank", "--gpus"),
    ("shape.most_gpus_per_rank", "--gpus"),
    ("shape.gpu_types", "--gpu-type"),
    ("shape.cores_per_rank", "--cores"),
    ("mem_mib_per_rank", "--mem"),
    ("min_bandwidth_mbps", "--min-bandwidth"),
    ("shape.topology", "--topology"),
    ("shape.constraint", "--constraint"),
    ("shape.nodelist", "--nodelist"),
    ("shape.exclude", "--exclude"),
    ("limit_ms", "--time-limit"),
    ("lease_ttl_ms", "--lease-ttl"),
    ("kill_grace_ms", "--kill-grace"),
    ("retry.max", "--retries"),
    ("retry.on_exit", "--retry-on"),
    ("retry.initial_ms", "--retry-initial"),
    ("retry.mult_milli", "--retry-multiplier"),
    ("labels", "--label"),
    ("body.env", "--env"),
    ("attached.items", "--array"),
    ("attached.stdout", "--stdout"),
    ("attached.stderr", "--stderr"),
    ("attached.mail_user", "--mail-user"),
    ("image", "--image"),
    ("body.mounts", "--mount"),
    ("body.workdir", "--workdir"),
    ("body.container_env", "--container-env"),
    ("begin_wall_ms", "--begin"),
    ("deadline_wall_ms", "--deadline"),
    ("after", "--after"),
    ("abroad.clusters", "--cluster"),
    ("abroad.region", "--region"),
    ("abroad.data", "--data"),
    ("abroad.return_after_ms", "--return-after"),
    ("array_limit", "--array-limit"),
];

/// The message with options in place of the wire's names, such as `shape.nodes`. A plain name may be a word of the text.
fn by_flags(message: &str) -> String {
    let word = |word: &str| {
        let name = word.trim_end_matches([':', ',', ';']);
        let flag = FLAGS.iter().find(|(field, _)| *field == name && field.contains(['.', '_']));
        flag.map_or(word.to_owned(), |(field, flag)| word.replacen(field, flag, 1))
    };
    message.split(' ').map(word).collect::<Vec<_>>().join(" ")
}

/// The failure of a refused submission, with the options for the fields that the refusal names.
pub fn refused(error: proto::Error) -> Failure {
    let mut failure = Failure::from(error);
    let message = std::mem::take(&mut failure.message);
    if failure.code != USAGE {
        failure.message = by_flags(&message);
        let is_device = message.contains(" is neither a device of a machine nor a license");
        return if is_device { failure.advise(OTHER_DEVICE) } else { failure };
    }
    failure.message = by_flags(&with_options(&message));
    let named = |field: &str| message.split([' ', ':', ';', ',', '(', ')']).any(|word| word == field);
    let flags: Vec<&str> = FLAGS.iter().filter(|(field, _)| named(field)).map(|(_, flag)| *flag).collect();
    match flags.as_slice() {
        flags if failure.reason == proto::reason::NOT_IMPLEMENTED_YET.name => {
            failure.advise(format!("leave {} out", flags.join(", ")))
        }
        [] if message.contains("argv has ") => {
            failure.advise("name the directory in place of its files, or a file that lists them")
        }
        [] if message.contains("env and cwd hold ") => failure
            .advise("name a file in place of a long text; a long script stays where it is: ares submit -- ./job.sh"),
        [] => failure,
        flags => failure.advise(format!("correct {}", flags.join(", "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_no_field_of_the_wire() {
        let told = "shape.topology: \"x\"; shape.nodelist has 1 names, shape.nodes is 2, after";
        assert_eq!(by_flags(told), "--topology: \"x\"; --nodelist has 1 names, --nodes is 2, after");
    }
}
