//! What it means for the cluster that replicas are missing.

use proto::v1;

use super::StatusReplies;

const NO_LEADER: &str = "Nothing can be submitted or changed until a leader is elected, which normally takes \
     seconds. If this persists, check the logs of the reachable replicas.";

/// A leader that heard a majority this recently may still have one: a read tells ([`has_leader_by_hearsay`]).
const QUORUM_TIMEOUT_MS: u64 = 3_000;

/// The voters of the newest membership: how many answer this client, and what the others are called.
struct Voters {
    up: usize,
    down: Vec<String>,
}

impl Voters {
    fn all(&self) -> usize {
        self.up + self.down.len()
    }

    fn needed(&self) -> usize {
        self.all() / 2 + 1
    }

    fn describe_missing(&self) -> String {
        let down = self.down.len();
        format!("{down} of {} voting replicas {} not respond: {}", self.all(), does(down), self.down.join(", "))
    }
}

fn voters(found: &StatusReplies) -> Option<Voters> {
    let answers = |member: &&v1::Member| replies(found).any(|reply| reply.replica_id == member.replica_id);
    let (up, down): (Vec<_>, Vec<_>) = newest(found)?.members.iter().filter(|member| member.voter).partition(answers);
    Some(Voters { up: up.len(), down: down.into_iter().map(|member| called(found, member)).collect() })
}

/// An unresponsive member's address, or its ID if another replica responds there and could be removed by mistake.
fn called(found: &StatusReplies, member: &v1::Member) -> String {
    let cluster = newest(found).map(|newest| &newest.cluster_id);
    let there = found.iter().filter(|(address, _)| *address == member.api_addr);
    match there.filter_map(|(_, reply)| reply.as_ref().ok()).any(|reply| Some(&reply.cluster_id) == cluster) {
        true => member.replica_id.to_string(),
        false => member.api_addr.clone(),
    }
}

/// The replies from replicas of one cluster, the one of [`newest`].
fn replies(found: &StatusReplies) -> impl Iterator<Item = &v1::StatusReply> {
    let cluster = newest(found).map(|newest| &newest.cluster_id);
    found.iter().filter_map(|(_, reply)| reply.as_ref().ok()).filter(move |reply| Some(&reply.cluster_id) == cluster)
}

/// Whether a leader is known only from other replicas while voters are missing: the named leader may be dead.
pub fn has_leader_by_hearsay(found: &StatusReplies) -> bool {
    let leads = replies(found).any(|reply| reply.role == "LEADER");
    let is_named = replies(found).any(|reply| reply.leader_id != 0);
    follows_one_unseen(found).is_some()
        || voters(found).is_some_and(|voters| !voters.down.is_empty()) && is_named && !leads
}

/// Removes the leader from the replies, once it is known to be gone.
pub fn forget_leader(found: &mut StatusReplies) {
    for reply in found.iter_mut().filter_map(|(_, reply)| reply.as_mut().ok()) {
        (reply.leader_id, reply.quorum_silent_ms) = (0, u64::MAX);
    }
}

/// Whether jobs can be submitted, as far as this client can see.
pub fn is_at_work(found: &StatusReplies) -> bool {
    let has_majority = voters(found).is_some_and(|voters| voters.up >= voters.needed());
    let is_led = replies(found).any(|reply| reply.role == "LEADER" || reply.leader_id != 0);
    has_majority && is_led || follows_one_unseen(found).is_some()
}

/// The leader's address, if less than a majority answers this client but one of those replicas reports a leader.
fn follows_one_unseen(found: &StatusReplies) -> Option<&str> {
    voters(found).filter(|voters| voters.up < voters.needed())?;
    let leads = |reply: &&v1::StatusReply| reply.role == "LEADER" && reply.quorum_silent_ms < QUORUM_TIMEOUT_MS;
    let follows = |reply: &&v1::StatusReply| reply.role != "LEADER" && reply.leader_id != 0;
    replies(found).find(|reply| leads(reply) || follows(reply)).map(|reply| reply.leader_addr.as_str())
}

/// How another replica comes into the group.
pub fn join_hint(is_secure: bool) -> &'static str {
    if is_secure { "ares invite --replica prints the command" } else { "ares server --join, with a new --dir" }
}

/// One sentence about the voters that are down. Behind a firewall, unreachable ones need not be.
pub fn short_warning(found: &StatusReplies) -> Option<String> {
    let voters = voters(found)?;
    if voters.down.is_empty() || follows_one_unseen(found).is_some() {
        return None;
    }
    let quorum = if voters.up < voters.needed() { "NO QUORUM: " } else { "" };
    Some(format!("{quorum}{}.", voters.describe_missing()))
}

/// One paragraph about the voters that don't answer, or about a missing leader, and what to do; `None` if all is well.
pub fn warning(found: &StatusReplies, is_secure: bool) -> Option<String> {
    let voters = voters(found)?;
    let Voters { up, ref down } = voters;
    let needed = voters.needed();
    let leads = replies(found).any(|reply| reply.role == "LEADER");
    if down.is_empty() {
        return (!leads).then(|| format!("All voting replicas respond, but there is no leader. {NO_LEADER}"));
    }
    let missing = voters.describe_missing();
    if let Some(leader) = follows_one_unseen(found) {
        return Some(format!(
            "{missing}. However, a majority follows {leader}: the cluster works, and your requests are forwarded to \
             the leader. This is normal behind a load balancer, tunnel or firewall."
        ));
    }
    if up >= needed && !leads {
        return Some(match replies(found).find(|reply| reply.leader_id != 0) {
            Some(reply) => format!(
                "{missing}. That includes the leader, at {}; the others forward requests to it if they can reach \
                 it. If commands fail, check its log and the firewall.",
                reply.leader_addr
            ),
            None => format!("{missing}, and none of the others is the leader. {NO_LEADER}"),
        });
    }
    let again = format!(
        "restart it, or replace it: ares cluster remove {}, then {}",
        down.first().map(String::as_str).unwrap_or_default(),
        join_hint(is_secure)
    );
    Some(match up.checked_sub(needed) {
        None => format!(
            "NO QUORUM: {missing}. Nothing can be submitted or changed until {needed} respond: restart them. Jobs \
             keep running only until their leases expire, by default 15 min after quorum was lost. If their \
             disks are permanently lost, see ares cluster recover --help to rebuild the cluster from a surviving \
             replica."
        ),
        Some(0) => format!("{missing}. The cluster works, but stops if one more fails: {again}."),
        Some(_) => format!("{missing}. The cluster still works: {again}."),
    })
}

/// One sentence about each replica that joined, has no vote yet and does not answer.
pub fn absent_learners(found: &StatusReplies) -> Vec<String> {
    let answers = |member: &v1::Member| replies(found).any(|reply| reply.replica_id == member.replica_id);
    let members = newest(found).map(|newest| newest.members.as_slice()).unwrap_or_default();
    let absent = members.iter().filter(|member| !member.voter && !answers(member));
    let describe = |member: &v1::Member| {
        let address = &member.api_addr;
        format!(
            "{address} joined, is not yet a voter and does not respond: restart it, or remove it with ares cluster \
             remove {address}"
        )
    };
    absent.map(describe).collect()
}

/// Whether every replica of the group answers, one leads, and no disk is full.
pub fn is_whole(found: &StatusReplies) -> bool {
    warning(found, false).is_none() && absent_learners(found).is_empty() && replies(found).all(|reply| !reply.disk_full)
}

/// The newest reply about the group's members; with several clusters, from the one with most replicas.
pub fn newest(found: &StatusReplies) -> Option<&v1::StatusReply> {
    let replies = || found.iter().filter_map(|(_, reply)| reply.as_ref().ok());
    let same = |reply: &v1::StatusReply| replies().filter(|other| other.cluster_id == reply.cluster_id).count();
    replies().max_by_key(|reply| (same(reply), reply.term, reply.committed_index))
}

/// One sentence about each address at which another cluster answers.
pub fn foreign_cluster_warnings(found: &StatusReplies, is_secure: bool) -> Vec<String> {
    let Some(newest) = newest(found) else { return Vec::new() };
    let others =
        found.iter().filter(|(_, reply)| reply.as_ref().is_ok_and(|reply| reply.cluster_id != newest.cluster_id));
    let describe = |address: &str| {
        format!(
            "{address} belongs to another cluster, because it was started with --bootstrap. Stop it, and add a new \
             replica in its place: {}.",
            join_hint(is_secure)
        )
    };
    others.map(|(address, _)| describe(address)).collect()
}

/// The warning for a group in which fewer replicas vote than should.
pub fn fewer_than(wanted: usize, found: &StatusReplies, is_secure: bool) -> Option<String> {
    let all = voters(found)?.all();
    let members = newest(found).map(|newest| newest.members.as_slice()).unwrap_or_default();
    let more = || format!("The cluster has {all} of {wanted} expected voting replicas: {}.", join_hint(is_secure));
    let advice = || of_few(members, is_secure).unwrap_or_else(more);
    (all < wanted).then(|| format!("{} If this is intended, set --replicas {all}.", advice()))
}

/// The warning for a group with only one or two voters left.
pub fn of_few(members: &[v1::Member], is_secure: bool) -> Option<String> {
    let what = match members.iter().filter(|member| member.voter).count() {
        1 => "One voting replica is left: if its disk fails, all jobs and results are lost. Add two more",
        2 => "Two voting replicas are left: the cluster stops if either fails. Add a third",
        _ => return None,
    };
    Some(format!("{what}: {}.", join_hint(is_secure)))
}

fn does(count: usize) -> &'static str {
    if count == 1 { "does" } else { "do" }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(up: &[bool]) -> Vec<(String, Result<v1::StatusReply, proto::Error>)> {
        let address = |id: usize| format!("r{id}:1");
        let member =
            |id: usize| v1::Member { replica_id: id as u64, api_addr: address(id), voter: true, ..Default::default() };
        let members: Vec<v1::Member> = (0..up.len()).map(member).collect();
        let leader = up.iter().position(|up| *up);
        let role = |id: usize| if Some(id) == leader { "LEADER" } else { "FOLLOWER" }.to_owned();
        let reply = |id: usize| v1::StatusReply {
            replica_id: id as u64,
            role: role(id),
            members: members.clone(),
            quorum_silent_ms: 5_000,
            ..Default::default()
        };
        let silent = || Err(proto::Error::Unreachable(String::new()));
        up.iter().enumerate().map(|(id, up)| (address(id), if *up { Ok(reply(id)) } else { silent() })).collect()
    }

    #[test]
    fn fewer_than_three_voters_get_a_warning() {
        let members = |count: usize| vec![v1::Member { voter: true, ..Default::default() }; count];
        let message = |count, is_secure| of_few(&members(count), is_secure).unwrap_or_default();
        assert!(message(1, false).starts_with("One voting replica is left"));
        assert!(message(2, false).starts_with("Two voting replicas are left"));
        assert!(message(2, false).ends_with("ares server --join, with a new --dir."));
        assert!(message(2, true).contains("ares invite --replica") && !message(2, true).contains("--join"));
        assert_eq!(message(3, false), "");
    }

    #[test]
    fn the_replica_check_compares_voters_with_the_expected_count() {
        let few = |up: &[bool], wanted| fewer_than(wanted, &group(up), false).unwrap_or_default();
        assert_eq!([few(&[true; 3], 3), few(&[true, false, true], 3), few(&[true], 1)], ["", "", ""]);
        assert!(few(&[true; 2], 3).starts_with("Two voting replicas are left"));
        assert!(few(&[true], 3).ends_with("set --replicas 1."));
        assert!(few(&[true; 4], 5).starts_with("The cluster has 4 of 5 expected voting replicas: ares server --join"));
    }

    #[test]
    fn an_unresponsive_learner_is_reported() {
        let mut found = group(&[true, true, false]);
        assert!(is_whole(&group(&[true, true])) && absent_learners(&found).is_empty());
        for reply in found.iter_mut().filter_map(|(_, reply)| reply.as_mut().ok()) {
            reply.members[2].voter = false;
        }
        assert_eq!(warning(&found, false), None, "all that vote are there");
        assert!(!is_whole(&found) && absent_learners(&found)[0].starts_with("r2:1 joined, is not yet"));
    }

    #[test]
    fn the_quorum_warning_names_missing_replicas_and_the_consequence() {
        let message = |up: &[bool]| warning(&group(up), false).unwrap_or_default();
        assert_eq!((message(&[true]), message(&[true, true, true])), (String::new(), String::new()));
        assert!(
            message(&[true, false, true])
                .starts_with("1 of 3 voting replicas does not respond: r1:1. The cluster works, but stops")
        );
        assert!(
            message(&[false, true, false]).starts_with("NO QUORUM: 2 of 3 voting replicas do not respond: r0:1, r2:1.")
        );
        assert!(message(&[false, false, true]).contains("Jobs keep running only until their leases expire"));
        assert!(message(&[false, false, true]).contains("ares cluster recover --help"));
        assert!(message(&[true, true, true, true, false]).contains("still works"));
        assert!(
            message(&[true, true, false]).contains("or replace it: ares cluster remove r2:1, then ares server --join")
                && warning(&group(&[true, true, false]), true)
                    .is_some_and(|text| text.contains("then ares invite --replica"))
        );
        assert_eq!(message(&[false, false]), "", "the table says that nothing answered");

        let mut taken = group(&[true, true, false]);
        for reply in taken.iter_mut().filter_map(|(_, reply)| reply.as_mut().ok()) {
            reply.members[2].api_addr = "r1:1".to_owned();
        }
        let message = warning(&taken, false).unwrap_or_default();
        assert!(message.contains("does not respond: 2.") && message.contains("ares cluster remove 2,"), "{message}");

        let mut behind_a_balancer = group(&[false, true, false]);
        for reply in behind_a_balancer.iter_mut().filter_map(|(_, reply)| reply.as_mut().ok()) {
            // On a busy machine a leader hears its majority late.
            (reply.quorum_silent_ms, reply.leader_addr) = (1_500, "r1:1".to_owned());
        }
        assert!(
            warning(&behind_a_balancer, false)
                .is_some_and(|text| text.contains("a majority follows r1:1: the cluster works"))
        );
        assert!(has_leader_by_hearsay(&behind_a_balancer) && is_at_work(&behind_a_balancer));
        forget_leader(&mut behind_a_balancer);
        assert!(warning(&behind_a_balancer, false).is_some_and(|text| text.starts_with("NO QUORUM")));
        assert!(!is_at_work(&behind_a_balancer) && is_at_work(&group(&[true, false, true])));

        let without = |up: &[bool], leader_id: u64| {
            let mut found = group(up);
            for reply in found.iter_mut().filter_map(|(_, reply)| reply.as_mut().ok()) {
                (reply.role, reply.leader_id, reply.leader_addr) =
                    ("FOLLOWER".to_owned(), leader_id, "r0:1".to_owned());
            }
            warning(&found, false).unwrap_or_default()
        };
        assert!(without(&[true, true, true], 0).starts_with("All voting replicas respond, but there is no leader."));
        assert!(
            without(&[false, true, true], 0)
                .contains("r0:1, and none of the others is the leader. Nothing can be submitted")
        );
        assert!(without(&[false, true, true], 9).contains("That includes the leader, at r0:1"));
    }
}
