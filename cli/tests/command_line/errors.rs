//! What can go wrong, as a person meets it: the exit code, and one paragraph that says what to do.

use crate::harness::{Cluster, ares, run};

#[test]
fn error_messages_say_what_to_do_next() {
    let cluster = Cluster::with_nodes();
    wrong_clusters(&cluster);
    unknown_names(&cluster);
    fields_that_the_cluster_refuses(&cluster);
    too_large_a_request(&cluster);
    used_request_ids(&cluster);
    ended_and_foreign_jobs(&cluster);
    revisions(&cluster);
    locks(&cluster);
    members(&cluster);
    joins(&cluster);
    directories(&cluster);
}

fn wrong_clusters(cluster: &Cluster) {
    let other = "0".repeat(32);
    cluster
        .ares(&["--cluster-id", &other, "queue"])
        .refused(5, &["CLUSTER_MISMATCH", &other, &cluster.id, "ARES_CLUSTER"]);
    cluster.ares(&["--cluster-id", &cluster.id, "queue"]).ok();
}

fn unknown_names(cluster: &Cluster) {
    for verb in ["show", "cancel", "wait", "logs"] {
        cluster.ares(&[verb, "999"]).refused(3, &["there is no job 999. ares queue --all lists them."]);
    }
    cluster.ares(&["topology", "nobody"]).refused(3, &["there is no node \"nobody\". ares nodes lists them."]);
    cluster.ares(&["node", "drain", "nobody"]).refused(3, &["\"nobody\"", "NOT_FOUND", "ares nodes"]);
    cluster.ares(&["get", "/nothing"]).refused(3, &["there is no key \"/nothing\"", "--prefix"]);
}

fn fields_that_the_cluster_refuses(cluster: &Cluster) {
    let refused = |options: &[&str], wanted: &[&str]| {
        cluster.ares(&[&["submit"], options, &["--", "true"]].concat()).refused(2, wanted);
    };
    refused(&["--image", "dir:/root"], &["\"dir:/root\" looks like a file", "Correct --image."]);
    refused(&["--mount", "/data"], &["set without a container", "Correct --mount."]);
    refused(&["--image", "debian", "--workdir", "opt"], &["\"opt\" is not an absolute path", "use --chdir DIR"]);
    refused(&["--retries", "5000"], &["5000 is above the limit of 1000", "Correct --retries."]);
    refused(&["--retry-on", "900"], &["900 is above the limit of 255", "Correct --retry-on."]);
    refused(&["--lease-ttl", "1s"], &["--lease-ttl is 1 s, must be 10 s to 24 h", "Correct --lease-ttl."]);
    refused(
        &["--kill-grace", "1000s"],
        &["--kill-grace is 16 min 40 s, the limit is 3 min 45 s, a quarter of the lease", "--kill-grace"],
    );
    refused(
        &["--topology", "row:require"],
        &["--topology: ", "\"row:require\"", "block, rack, switch", "Correct --topology."],
    );
    refused(&["--constraint", "rack="], &["--constraint: ", "\"rack=\"", "KEY!=VALUE", "Correct --constraint."]);
    refused(&["--constraint", &["x"; 17].join("&")], &["--constraint: ", "17 terms, the limit is 16"]);
    refused(
        &["--nodelist", "cores", "--nodes", "2"],
        &["--nodelist has 1 names, --nodes is 2", "Correct --nodes, --nodelist."],
    );
    let absent = ["submit", "--exclude", "elsewhere", "--", "true"];
    cluster.ares(&absent).refused(3, &["--exclude names \"elsewhere\", there is no such node", "NOT_FOUND"]);
    refused(&["--gpu-type", "h100"], &["set without GPUs", "Correct --gpu-type."]);
    refused(&["--name", &"x".repeat(300)], &["name has 300 bytes, must have 1 to 128"]);
    refused(&["--deadline", "now+5s", "-t", "1h"], &[" is too soon: with a time limit of 1 h the job ends at "]);
    let many = [&["submit", "--", "true"] as &[&str], &["x"; 5_000]].concat();
    cluster.ares(&many).refused(2, &["the command has 5001 arguments, the limit is 4096", "a file that lists them"]);
    // All errors are reported together.
    refused(&["--retries", "5000", "--retry-on", "900"], &["Correct --retries, --retry-on."]);
}

fn too_large_a_request(cluster: &Cluster) {
    let part = "x".repeat(100_000);
    let three = ["submit", "--export=none", "--", "true", &part, &part, &part];
    cluster.ares(&three).refused(2, &["300018 bytes, the limit is 262144"]);
    let ten = [&["submit", "--", "true"] as &[&str], &[part.as_str(); 10]].concat();
    cluster.ares(&ten).refused(2, &["TOO_LARGE", "the limit is", "Reduce the request"]);
}

fn used_request_ids(cluster: &Cluster) {
    let first = cluster.ares(&["submit", "--request-id", "nightly", "--", "true"]).ok();
    let again = cluster.ares(&["submit", "--request-id", "nightly", "--", "true"]).ok().says(&["the existing job"]);
    assert_eq!(first.out, again.out);
    let other = ["submit", "--request-id", "nightly", "--", "false"];
    let holder = format!("Job {} has this request id, and its command is true", first.out.trim_end());
    cluster.ares(&other).refused(2, &["REQUEST_MISMATCH", &holder, "new request id"]);

    for (option, value) in [("--begin", "now+1h"), ("--after", "afterany:last")] {
        cluster
            .ares(&["submit", "--request-id", "nightly", option, value, "--", "true"])
            .refused(2, &["REQUEST_MISMATCH"]);
    }

    // Both options mean something else the second time.
    let later = ["submit", "--request-id", "later", "--begin", "now+1h", "--after", "afterany:last", "--", "true"];
    let first = cluster.ares(&later).ok();
    assert_eq!(cluster.ares(&later).ok().says(&["the existing job"]).out, first.out);
    cluster.ares(&["cancel", first.out.trim_end()]).ok();
}

fn ended_and_foreign_jobs(cluster: &Cluster) {
    let job = cluster.submit(&[], "true");
    cluster.ares(&["wait", &job]).ok();
    cluster.ares(&["cancel", &job]).refused(5, &["has ended: SUCCEEDED", "ALREADY_ENDED", "ares show"]);
    let waiting = cluster.submit(&["--gpus", "64", "--wait-for-nodes"], "true");
    let mut other = cluster.command(&["cancel", &waiting]);
    other.env("USER", "somebody");
    run(other).refused(4, &[crate::harness::USER, "somebody", "NOT_OWNER"]);
    // A failed cancellation does not prevent the next one.
    let both = cluster.ares(&["cancel", &job, &waiting]).code(5).says(&["ALREADY_ENDED"]);
    assert!(both.err.contains(&format!("Job {waiting} is being cancelled.")), "{both:?}");
    cluster.until_state(&waiting, "CANCELLED");
}

fn revisions(cluster: &Cluster) {
    cluster.ares(&["watch", "/", "--prefix", "--from", "999999"]).refused(5, &["999999", "FUTURE_REVISION"]);
}

fn locks(cluster: &Cluster) {
    let held = cluster.json(&["lock", "acquire", "data"]);
    let session = held["session"].to_string();
    let token: u64 = held["token"].as_str().expect("decimal text").parse().expect("a number");
    let older = (token - 1).to_string();
    let judged = cluster.ares(&["lock", "validate", "data", &older]).code(5);
    assert_eq!(judged.out, "not held\n");
    cluster.ares(&["lock", "acquire", "data", "--wait", "300ms"]).code(7).says(&["300 ms. ares get /locks/data shows"]);
    cluster.ares(&["lock", "release", "other", &session]).refused(5, &["LOCK_NOT_HELD", "ares get /locks/NAME"]);
    cluster.ares(&["lock", "release", "data", &session]).ok();
    cluster.ares(&["lock", "keep-alive", &session]).refused(3, &["SESSION_UNKNOWN", "new session"]);
    cluster.ares(&["lock", "acquire", "data", "--ttl", "1ms"]).refused(2, &["1000 to 86400000 ms"]);
    cluster.ares(&["lock", "acquire", ""]).refused(2, &["name has 0 bytes, must have 1 to 256"]);
    // A command that can't start holds nothing: the next one has the lock at once.
    cluster.ares(&["lock", "run", "data", "--", "/no/such/program"]).code(3).says(&["/no/such/program", "is released"]);
    cluster.ares(&["lock", "run", "data", "--wait", "2s", "--", "true"]).ok();
}

fn members(cluster: &Cluster) {
    let only = cluster.ares(&["-o", "name", "cluster", "members"]).ok().out;
    cluster.ares(&["cluster", "remove", only.trim()]).refused(5, &["the only voter", "MEMBERSHIP_REFUSED"]);
    cluster.ares(&["cluster", "remove", "127.0.0.1"]).refused(5, &["the only voter"]);
    cluster.ares(&["cluster", "remove", "5"]).refused(5, &["replica 5 is not a member", "ares cluster members"]);
    cluster.ares(&["cluster", "transfer"]).refused(5, &["no other voter is alive"]);
    cluster.ares(&["cluster", "transfer", "127.0.0.1:1"]).refused(5, &["replica 127.0.0.1:1 is not a member"]);
    cluster.ares(&["cluster", "transfer", &cluster.servers[0]]).ok();
    let add = ["cluster", "add", "5", "--peer", "127.0.0.1:1", "--api", "127.0.0.1:1"];
    cluster.ares(&add).refused(4, &["no join token was sent", "JOIN_TOKEN_REFUSED", "DIR/env"]);
}

fn joins(cluster: &Cluster) {
    let server = cluster.servers[0].clone();
    let ports = ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"];
    let join = |rest: &[&str]| {
        run({
            let mut command = ares(&["server"]);
            command.arg("--dir").arg(cluster.path("joining")).args(ports).args(rest);
            command
        })
    };
    join(&["--join", &server]).refused(4, &["requires the cluster's join token", "DIR/env"]);
    join(&["--join", &server, "--join-token", "wrong"])
        .refused(4, &["the join token is not this cluster's", "DIR/env"]);
    join(&["--join", "127.0.0.1:1", "--join-token", "x"]).refused(6, &["127.0.0.1:1", "--join is up"]);
    join(&["--join", "somewhere", "--join-token", "x"]).refused(2, &["\"somewhere\" is not a valid address"]);

    let agent = |rest: &[&str]| cluster.ares(&[&["agent", "--dir", "machine", "--allow-root-jobs"], rest].concat());
    agent(&[]).refused(4, &["no join token was sent", "DIR/env"]);
    agent(&["--join-token", "wrong"]).refused(4, &["the join token is not this cluster's", "DIR/env"]);
    agent(&["--join-token", &cluster.token, "--gpus", "sim:nothing"]).refused(2, &["known: hgx-h100"]);
    agent(&["--join-token", &cluster.token, "--listen", "here"]).refused(2, &["\"here\"", "127.0.0.1:0"]);
    // Reserved for documentation: no machine has it.
    agent(&["--join-token", &cluster.token, "--listen", "192.0.2.1:0", "--insecure"])
        .refused(1, &["--listen 192.0.2.1:0", "does not have this address"]);
    let other = "0".repeat(32);
    agent(&["--join-token", &cluster.token, "--cluster-id", &other]).refused(5, &["CLUSTER_MISMATCH"]);
    let mut twice = cluster.command(&["agent", "--join-token", &cluster.token, "--allow-root-jobs"]);
    twice.arg("--dir").arg(cluster.path("cores"));
    run(twice).refused(5, &["another agent uses", "--dir"]);
}

fn directories(cluster: &Cluster) {
    let server = |dir: &str, rest: &[&str]| {
        let mut command = ares(&["server"]);
        command.arg("--dir").arg(cluster.path(dir)).args(rest);
        run(command)
    };
    let ports = ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0"];
    let bootstrap = [&["--bootstrap"] as &[&str], &ports].concat();
    server("r0", &["--bootstrap"]).refused(5, &["in use by another process"]);
    server("empty", &ports).refused(5, &["--bootstrap", "--join"]);
    std::fs::create_dir_all(cluster.path("foreign").join("log")).expect("made");
    server("foreign", &bootstrap).refused(5, &["no IDENTITY", "another directory"]);
    let mut second = Cluster::start();
    second.kill_replica(0);
    let mut command = ares(&["server"]);
    command.arg("--dir").arg(second.path("r0")).args(&bootstrap);
    run(command).refused(5, &["Start it without --bootstrap", "without --bootstrap"]);
    let mut command = ares(&["server", "--join", &cluster.servers[0], "--join-token", &cluster.token]);
    command.arg("--dir").arg(second.path("r0")).args(ports);
    run(command).refused(5, &[&second.id, "use another directory"]);

    server("new", &["--bootstrap", "--listen", &cluster.servers[0]]).refused(1, &["another process is using the port"]);
    let mut command = ares(&["server", "--listen", "0.0.0.0:0"]);
    command.arg("--dir").arg(second.path("r0"));
    run(command).refused(1, &["not a loopback address", "--insecure", "ares cluster secure"]);
    server("new", &["--bootstrap", "--listen", "nonsense"]).refused(2, &["\"nonsense\" is not a valid address"]);
}

/// Two replicas, one of them gone: nothing is decided, and everything says so.
#[test]
fn commands_report_a_lost_quorum() {
    let mut cluster = Cluster::with_default_election_timeout(&["--bootstrap"]);
    cluster.join();
    let members = cluster.json(&["cluster", "members"]);
    cluster.kill_replica(1);
    let ask = |args: &[&str]| cluster.ares(&[&["--timeout", "3"], args].concat());
    ask(&["queue"]).refused(6, &["NO_QUORUM", "ares cluster status"]);
    // A request accepted just before the leader noticed has an unknown outcome (code 7). Later ones fail definitely.
    let mut submitted = ask(&["submit", "--", "true"]);
    for _ in 0..5 {
        if submitted.code == 7 {
            submitted.says(&["a duplicate"]);
            submitted = ask(&["submit", "--", "true"]);
        }
    }
    submitted.refused(6, &["NO_QUORUM", "majority"]);
    ask(&["get", "/jobs/1"]).refused(6, &["NO_QUORUM"]);
    // The outcome is also unknown if the timeout interrupts an attempt.
    let settled = |args: &[&str]| (0..5).map(|_| ask(args)).find(|ran| ran.code != 7).expect("a definite outcome");
    settled(&["lock", "acquire", "x"]).refused(6, &["NO_QUORUM"]);
    ask(&["queue", "--stale"]).ok();
    let status = ask(&["cluster", "status"]).ok().shows(&["DOWN"]);
    assert_eq!(status.out.contains("LEADER"), status.out.contains("has no quorum"), "{status:?}");
    status.says(&["NO QUORUM: 1 of 2 voting replicas does not respond", "restart them"]);
    ask(&["cluster", "status", "--check"]).code(6);
    // Whichever of the two led: the one that is left keeps its group.
    let dead = members.as_array().expect("a list").iter().find(|member| member["api"] == cluster.servers[1].as_str());
    let dead = dead.expect("it was a member")["replica_id"].as_str().expect("text").to_owned();
    let removal = settled(&["cluster", "remove", &dead]);
    assert!(removal.code == 5 || removal.code == 6, "{removal:?}");
    removal.says(&["quorum"]);
}
