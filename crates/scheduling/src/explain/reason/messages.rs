//! The one-line message of each reason.

use std::fmt;

use statemachine::nodes::network_domain::Level;
use statemachine::record::{Holds, ShareSize};
use statemachine::text;
use vocabulary::text::{memory_available, memory_needed};

use super::{ClosestNode, Reason, Requirements, Shortfall, UnavailableNodes, span};
use crate::topology::describe::gbps;

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reason::NoNodes => f.write_str("no node has joined the cluster"),
            Reason::NoSuchGpuType { wanted, present } => no_such_type(f, wanted, present),
            Reason::Never { needs, lack } => {
                never(f, needs, lack)?;
                write_cpu_job_share(f, needs)
            }
            // Counts would not help a user who took a constraint for a GPU type.
            Reason::Constraint {
                needs: Requirements { allowed: Some((0, _)), .. },
                text,
                has_labels: true,
                gone,
                ..
            } if gone.is_empty() => {
                write!(
                    f,
                    "no node satisfies {text}. Constraints match node labels (see ares nodes -o json); to request a \
                     GPU type, use --gpu-type"
                )
            }
            Reason::Constraint { needs, text, able, others, gone, short, .. } if gone.is_empty() => {
                write!(
                    f,
                    "needs {}; {able} of these could run it, and {others} of the excluded nodes",
                    needs.allowed_by(text)
                )?;
                if short.is_empty() { Ok(()) } else { write!(f, "; {short}") }
            }
            Reason::Constraint { needs, text, gone, .. } => {
                if needs.allowed.is_none_or(|(allowed, _)| allowed > 0) {
                    write!(f, "needs {}; ", needs.allowed_by(text))?;
                }
                write!(f, "node {} no longer exists", gone.join(" or "))
            }
            Reason::Containers { needs: Requirements { allowed: Some((0, _)), .. }, .. } => {
                f.write_str("needs a container runtime for its image; no node has one")
            }
            Reason::Containers { needs, able, others } => {
                write!(
                    f,
                    "needs {needs} and a container runtime; {able} of the eligible nodes could run it, and {others} of the excluded \
                     nodes"
                )
            }
            Reason::Account { needs, user, nodes, more, away } => {
                write!(f, "needs {needs}; {user} has no account that may run jobs on {}", named(nodes, *more))?;
                write_away(f, *away)
            }
            Reason::Lacking { needs, kind, nodes, more, away } => {
                write!(f, "needs {needs}; its {kind} is missing on {}", named(nodes, *more))?;
                write_away(f, *away)
            }
            Reason::NodesOut { needs, able, out, silent, sick, domain } => {
                let of = if domain.is_empty() { String::new() } else { format!(" of {domain}") };
                let away = [(*out, "out of service"), (*silent, "silent"), (*sick, "short of healthy GPUs")];
                write!(f, "needs {needs}; {able}{of} could run it, {}", describe_unavailable(*able, &away))
            }
            Reason::GpusBusy { needs, ready, best, unhealthy, away } => {
                write!(f, "needs {needs}; {}", ready_now(needs, *ready, "the GPUs"))?;
                let has = if needs.share.is_some() { text::gpus(best.has) } else { best.has.to_string() };
                write!(f, "{} has {has} free", candidate(*ready, best))?;
                if needs.share.is_some_and(|request| request.user().is_some()) {
                    f.write_str("; only jobs of the same user may share a GPU")?;
                }
                if *unhealthy > 0 {
                    write!(f, "; {unhealthy} {} unhealthy", plural(*unhealthy, "GPU is", "GPUs are"))?;
                }
                write_away(f, *away)
            }
            Reason::DevicesBusy { needs, of, count, ready, best, away } => {
                write!(f, "needs {}; {}", needs.and(&format!("{count} {of}")), ready_now(needs, *ready, "them"))?;
                write!(f, "{} has {} {of} free", candidate(*ready, best), best.has)?;
                write_away(f, *away)
            }
            Reason::CoresBusy { needs, ready, best, away } => {
                write!(f, "needs {}; {}", needs.and(&needs.cores()), ready_now(needs, *ready, "the cores"))?;
                write!(f, "{} has {} cores free", candidate(*ready, best), best.has)?;
                write_cpu_job_share(f, needs)?;
                write_away(f, *away)
            }
            Reason::MemBusy { needs, ready, best, away } => {
                write!(f, "needs {}; {}", needs.and(&needs.memory()), ready_now(needs, *ready, "the memory"))?;
                write!(f, "{} has {} free", candidate(*ready, best), memory_available(best.has))?;
                write_cpu_job_share(f, needs)?;
                write_away(f, *away)
            }
            Reason::LeasesFull { needs, limit } => {
                write!(f, "needs {needs}; the nodes with free resources are at their limit of {limit} leases")
            }
            Reason::Bandwidth { needs, ready, best, wanted_mbps } => {
                write!(
                    f,
                    "needs {needs} at {} or more; {}",
                    gbps(*wanted_mbps),
                    ready_now(needs, *ready, "such GPUs")
                )?;
                write!(f, "{} has {} between its free GPUs", candidate(*ready, best), speed(best))
            }
            Reason::Topology { needs, rooms, more, away } => {
                let rooms: Vec<String> = rooms.iter().map(|(domain, ready)| format!("{domain} has {ready}")).collect();
                write!(
                    f,
                    "needs {needs}; {} now",
                    if rooms.is_empty() { "no suitable node is free".into() } else { rooms.join(", ") }
                )?;
                if *more > 0 {
                    write!(f, ", and {more} more have as many or fewer")?;
                }
                write_away(f, *away)
            }
            Reason::Reserved { needs, job, starts_in_ms, fits_ms, may_end, in_guarantee } => {
                let kept = if *in_guarantee { "the rest of its tenant's guarantee" } else { "the free capacity" };
                write!(f, "needs {needs}; {kept} is reserved for job {job}, ")?;
                match starts_in_ms {
                    Some(ms) => write!(f, "which starts in {} at the latest", coming(*ms))?,
                    None => f.write_str("which waits for a node, or for jobs without a time limit")?,
                }
                if *may_end {
                    write!(f, "; a time limit does not help, since job {job} may preempt this one")?;
                }
                write_fits(f, *fits_ms)
            }
            Reason::SetAside { needs, name, maintenance, starts_in_ms, ends_in_ms, fits_ms } => {
                let window = describe_window(name, *maintenance, (*starts_in_ms, *ends_in_ms));
                write!(f, "needs {needs}; the free capacity is held for {window}")?;
                write_fits(f, *fits_ms)
            }
            Reason::ReservationAhead { name, in_ms } => write!(f, "reservation {name} begins in {}", coming(*in_ms)),
            Reason::ReservationGone { name } => write!(f, "reservation {name} has ended or was deleted"),
            Reason::Preempting { needs, victims: 0 } => write!(f, "needs {needs}; these resources are reserved for it"),
            Reason::Preempting { needs, victims } => {
                write!(f, "needs {needs}; {victims} {} being preempted for it", plural(*victims, "job is", "jobs are"))
            }
            Reason::FilesUnsaved { why } => write!(f, "on hold: {why}"),
            Reason::CheckpointSyncing => f.write_str("on hold until its checkpoint is written to disk"),
            Reason::CheckpointAwaited { nodes, ends_in_ms } => write!(
                f,
                "on hold: its newest save is on silent nodes ({nodes}); it goes on without that save in {}",
                coming(*ends_in_ms)
            ),
            Reason::CheckpointUnavailable { nodes } if nodes.is_empty() => {
                f.write_str("on hold: no complete copy of its checkpoint is left")
            }
            Reason::CheckpointUnavailable { nodes } => {
                write!(f, "on hold: its checkpoint is on unreachable nodes ({nodes})")
            }
            Reason::RestoreUnconfirmed => f.write_str("on hold until an operator confirms the cluster's restore"),
            Reason::Reconciling { nodes } => {
                write!(
                    f,
                    "on hold: the cluster was restored from a backup; waiting for {nodes} to report what ran since"
                )
            }
            Reason::Held { holds, ends_in_ms } => {
                f.write_str(held(*holds))?;
                ends_in_ms.map_or(Ok(()), |ms| write!(f, "; the hold ends in {} at the latest", coming(ms)))
            }
            Reason::LostNodes { task, nodes } => {
                let job = task.as_ref().map_or("it".to_owned(), |task| format!("task {task} of the array"));
                write!(f, "on hold: {} went down while running {job}, so it may be crashing them", nodes.join(", "))
            }
            Reason::Budget(shortfall) => write!(f, "{shortfall}"),
            Reason::FilesQuota { bytes, quota_mib, largest } => {
                let size = |bytes: &u64| memory_needed(bytes.div_ceil(1 << 20));
                write!(
                    f,
                    "its user's stored files take {}, and the quota is {}",
                    size(bytes),
                    memory_needed(*quota_mib)
                )?;
                let jobs: Vec<String> = largest.iter().map(|(job, bytes)| format!("{job} ({})", size(bytes))).collect();
                if !jobs.is_empty() {
                    write!(f, "; the largest finished jobs: {}", jobs.join(", "))?;
                }
                f.write_str("; ares rm JOB deletes a job's files")
            }
            Reason::Quota { text, .. } | Reason::Elsewhere { text } | Reason::Lent { text } => f.write_str(text),
            Reason::LicensesBusy { name, needs, all, .. } if needs > all => {
                write!(f, "needs {needs} of license {name}; the cluster has {all}")
            }
            Reason::LicensesBusy { name, needs, free, all, kept_for } => {
                write!(f, "needs {needs} of license {name}; {free} of {all} are free")?;
                kept_for.map_or(Ok(()), |job| write!(f, ", but reserved for job {job}"))
            }
            Reason::Server { job, status } => write!(f, "waits for job {job} (ready), whose server is {status}"),
            Reason::Dependency { first: (kind, job), parents } => {
                match kind.delay_ms() {
                    None => write!(f, "waits for job {job} ({})", kind.name())?,
                    Some(0) => write!(f, "waits for the start of job {job}")?,
                    Some(ms) => write!(f, "waits until {} after the start of job {job}", super::span(ms))?,
                }
                if *parents > 1 { write!(f, " and {} more", parents - 1) } else { Ok(()) }
            }
            Reason::BeginTime { in_ms } => write!(f, "begins in {}", coming(*in_ms)),
            Reason::Backoff { attempt, in_ms } => {
                write!(f, "attempt {attempt} may start in {}", coming(*in_ms))
            }
            Reason::ArrayLimit { open, limit } => {
                write!(f, "{open} of its tasks are active, and the array's limit is {limit}")
            }
            Reason::Soon => f.write_str("fits; it is about to be scheduled"),
        }
    }
}

/// Suggests a time limit with which the job would end before the nodes are needed.
fn write_fits(f: &mut fmt::Formatter<'_>, fits_ms: Option<u64>) -> fmt::Result {
    let fits = |ms: u64| write!(f, "; it can backfill only with a time limit of {} or less", span(ms));
    fits_ms.filter(|ms| *ms >= 1_000).map_or(Ok(()), fits)
}

/// "reservation demo, which begins in 5 min and ends in 35 min". It has begun if the first time is 0.
pub(crate) fn describe_window(name: &str, maintenance: bool, (starts_in_ms, ends_in_ms): (u64, u64)) -> String {
    let what = if maintenance { "maintenance" } else { "reservation" };
    let begins = if starts_in_ms > 0 { format!("begins in {} and ", coming(starts_in_ms)) } else { String::new() };
    format!("{what} {name}, which {begins}ends in {}", coming(ends_in_ms))
}

/// Why the nodes that could run a job take none, with their numbers: "but it is silent", "1 of them out of service,
/// 2 silent".
fn describe_unavailable(able: u32, away: &[(u32, &str)]) -> String {
    let away: Vec<&(u32, &str)> = away.iter().filter(|(count, _)| *count > 0).collect();
    match away.as_slice() {
        [(count, what)] if *count == able => format!("but {} {what}", plural(able, "it is", "all are")),
        [(count, what), others @ ..] => {
            let others: String = others.iter().map(|(count, what)| format!(", {count} {what}")).collect();
            format!("{count} of them {what}{others}")
        }
        [] => "but none is available now".to_owned(),
    }
}

/// Holds that a person can end come first.
fn held(holds: Holds) -> &'static str {
    if holds.user && holds.restore {
        "on hold until it is released and no node can still be running an attempt from before the restore"
    } else if holds.user {
        "on hold until it is released"
    } else if holds.launch {
        "on hold after 20 consecutive failures that the job did not cause, or 3 GPU faults in a day; check its \
         attempts, then release it"
    } else if holds.partners {
        "on hold: the cluster was restored from a backup, and a partner has not yet reported whether it has the job"
    } else if holds.restore {
        "on hold: the cluster was restored from a backup, and a node may still be running an attempt that the \
         backup does not record"
    } else {
        "on hold: a node is still stopping an earlier attempt that has no lease"
    }
}

fn no_such_type(f: &mut fmt::Formatter<'_>, wanted: &[String], present: &[String]) -> fmt::Result {
    match (wanted, present) {
        (_, []) => f.write_str("needs GPUs; no node has any"),
        ([], present) => {
            write!(
                f,
                "needs whole GPUs; the cluster has only MIG slices ({}): request one with --gpu-type",
                present.join(", ")
            )
        }
        (wanted, present) => {
            write!(f, "needs {} GPUs; the cluster has {}", wanted.join(" or "), present.join(", "))
        }
    }
}

/// Continues a sentence about what a node has.
fn write_cpu_job_share(f: &mut fmt::Formatter<'_>, needs: &Requirements) -> fmt::Result {
    match needs.cpu_job_share_ppm {
        None => Ok(()),
        Some(0) => f.write_str(", since cpu-job-share keeps jobs without GPUs off GPU nodes"),
        Some(ppm) => {
            let percent = f64::from(ppm) / 10_000.0;
            write!(f, ", since cpu-job-share limits jobs without GPUs to {percent}% of a GPU node")
        }
    }
}

fn never(f: &mut fmt::Formatter<'_>, needs: &Requirements, lack: &Shortfall) -> fmt::Result {
    let largest = "no node is large enough; the largest,";
    match lack {
        Shortfall::Gpus(best) if needs.share.is_some() => {
            write!(f, "needs {needs}; {largest} {}, has {} per GPU", best.node, memory_available(best.has))
        }
        Shortfall::Gpus(best) => write!(f, "needs {needs}; {largest} {}, has {}", best.node, best.has),
        Shortfall::Cores(best) => {
            write!(f, "needs {}; {largest} {}, has {}", needs.and(&needs.cores()), best.node, best.has)
        }
        Shortfall::Memory(best) => {
            write!(
                f,
                "needs {}; {largest} {}, has {}",
                needs.and(&needs.memory()),
                best.node,
                memory_available(best.has)
            )
        }
        Shortfall::Bandwidth(best) => {
            write!(
                f,
                "needs {needs}; no node has fast enough GPU links; the best, {}, reaches {}",
                best.node,
                speed(best)
            )
        }
        Shortfall::Domain { domain, able } => {
            let level = needs.within.map_or("", Level::name);
            match domain.as_str() {
                "" => write!(
                    f,
                    "needs {needs}; no suitable node has a {level} label: set one with ares agent --label {level}=NAME"
                ),
                domain => write!(f, "needs {needs}; the largest, {domain}, has {able}, including any out of service"),
            }
        }
        Shortfall::Cut(nearest) => write!(f, "needs {needs}; no set of nodes fits such a split, {nearest}"),
        Shortfall::Devices { of, count, able } => {
            let needs = needs.and(&format!("{count} {of}"));
            write!(f, "needs {needs}; {able} {} that many", plural(*able, "node has", "nodes have"))
        }
        Shortfall::Machines { able } => {
            let has = if needs.inside.is_empty() { "the cluster has" } else { "the reservation has" };
            write!(f, "needs {needs}; {has} {able} of that kind, including any out of service")
        }
    }
}

impl fmt::Display for Requirements {
    /// "8 h100 on one node", "2 nodes with 8 h100 each in one rack (4 of 20 nodes eligible)", "one node".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.and(""))
    }
}

impl Requirements {
    /// The same with something else that it needs on each node: "8 GPUs and 64 cores on one node".
    fn and(&self, more: &str) -> String {
        let count = match self.share.map(|request| request.size) {
            None => self.gpus.to_string(),
            Some(ShareSize::Milli(milli)) => text::gpus(milli.into()),
            Some(ShareSize::MemMib(mib)) => format!("{} of one", memory_needed(mib)),
        };
        let gpus = match self.types.as_slice() {
            [] => format!("{count} {}", plural(self.gpus, "GPU", "GPUs")),
            types => format!("{count} {}", types.join(" or ")),
        };
        let each = match (self.gpus, more) {
            (0, more) => more.to_owned(),
            (_, "") => gpus.clone(),
            _ => format!("{gpus} and {more}"),
        };
        let node = if self.whole_nodes { "whole node" } else { "node" };
        let mut text = match (self.machines, each.as_str()) {
            (0, _) if more.is_empty() => format!("{gpus} split evenly across {node}s"),
            (0, _) => format!("{gpus} split evenly across {node}s, with {more} on each node"),
            (1, "") => format!("one {node}"),
            (1, each) => format!("{each} on one {node}"),
            (nodes, "") => format!("{nodes} {node}s"),
            (nodes, each) => format!("{nodes} {node}s with {each} each"),
        };
        text.extend(self.within.map(|level| format!(" in one {}", level.name())));
        let allowed = self.allowed.filter(|(allowed, all)| self.share.is_none() || allowed < all);
        text.extend(allowed.map(|(allowed, all)| format!(" ({allowed} of {all} nodes eligible)")));
        if !self.inside.is_empty() {
            text.push_str(" in reservation ");
            text.push_str(&self.inside);
        }
        text
    }

    /// Clients parse "among 0 of" and "by --constraint": see `vocabulary::compat::unsatisfied_constraint`.
    fn allowed_by(&self, options: &str) -> String {
        let count = self.allowed.map_or_else(|| "the".to_owned(), |(allowed, all)| format!("{allowed} of {all}"));
        format!("{} among {count} nodes allowed by {options}", Self { allowed: None, ..self.clone() })
    }

    fn cores(&self) -> String {
        format!("{} {}", self.cores, plural(self.cores, "core", "cores"))
    }

    fn memory(&self) -> String {
        memory_needed(self.mem_mib)
    }
}

/// For a gang, how many nodes have enough of the scarce resource. They may lack another one.
fn ready_now(needs: &Requirements, ready: u32, what: &str) -> String {
    if needs.machines == 1 || ready == 0 {
        String::new()
    } else {
        format!("{ready} {} {what} free, ", plural(ready, "node has", "nodes have"))
    }
}

fn candidate(ready: u32, best: &ClosestNode) -> String {
    format!("the {} candidate, {},", if ready == 0 { "best" } else { "next" }, best.node)
}

fn write_away(f: &mut fmt::Formatter<'_>, UnavailableNodes { out, sick }: UnavailableNodes) -> fmt::Result {
    if out > 0 {
        write!(f, "; {out} {} out of service or silent", plural(out, "node", "nodes"))?;
    }
    if sick == 0 {
        Ok(())
    } else {
        write!(f, "; {sick} {} too few healthy GPUs", plural(sick, "node has", "nodes have"))
    }
}

/// "n0, n1 and 3 more"
fn named(nodes: &[String], more: usize) -> String {
    let names = nodes.join(", ");
    if more > 0 { format!("{names} and {more} more") } else { names }
}

fn speed(best: &ClosestNode) -> String {
    gbps(u32::try_from(best.has).unwrap_or(u32::MAX))
}

/// Rounds up, so that an imminent event still reads as in the future.
fn coming(ms: u64) -> String {
    span(ms.div_ceil(1_000) * 1_000)
}

fn plural(count: u32, one: &'static str, more: &'static str) -> &'static str {
    if count == 1 { one } else { more }
}
