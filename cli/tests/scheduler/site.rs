//! The site file, and the job defaults in it.

use std::fs;
use std::net::TcpListener;
use std::os::unix::process::CommandExt;

use serde_json::{Value, json};

use crate::api::http::ask;
use crate::harness::{Cluster, Ran, account, run};

fn site(cluster: &Cluster, args: &[&str], text: &str) -> Ran {
    fs::write(cluster.path("site.toml"), text).unwrap();
    cluster.ares(&[&["site"], args, &["site.toml"]].concat())
}

fn export(cluster: &Cluster) -> String {
    cluster.ares(&["site", "export"]).ok().out
}

#[test]
fn none_lifts_a_pending_limit_and_zero_forbids_unless_an_old_export_meant_none() {
    let cluster = Cluster::founded(&["--bootstrap"]);
    let submit = || cluster.ares(&["submit", "--tenant", "lab", "--", "true"]);
    for (key, field) in [("max-pending", "max_pending"), ("max-pending-per-user", "max_pending_per_user")] {
        let shown = || cluster.json(&["tenant", "show", "lab"])[field].clone();
        site(&cluster, &["apply"], &format!("[tenants.lab]\n{key} = 0")).ok().says(&["WARNING"]);
        submit().says(&["QUOTA_PENDING"]);
        assert!(export(&cluster).contains(&format!("{key} = 0\n")));
        assert_eq!(shown(), 0);
        ask(&cluster, "PUT /v1/tenants/lab", &json!({ field: null }).to_string(), 200);
        assert_eq!(shown(), Value::Null);
        submit().ok();
        ask(&cluster, "PUT /v1/tenants/lab", &json!({ field: 0 }).to_string(), 200);
        submit().says(&["QUOTA_PENDING"]);
        cluster.ares(&["tenant", "set", "lab", &format!("--{key}"), "none"]).ok();
        submit().ok();
    }
    // Release 0.6.0 exported this tenant so.
    site(&cluster, &["apply"], "[tenants.lab]\nmax-pending-per-user = 0").says(&["line 2,"]);
    submit().ok();
}

#[test]
fn an_exported_site_file_recreates_the_configuration() {
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let lab = include_str!("lab.toml").replace("collector.invalid", &collector.local_addr().unwrap().to_string());
    let [old, new] = [(); 2].map(|()| Cluster::founded(&["--bootstrap", "--secure"]));
    site(&old, &["apply"], &lab).ok();
    assert_eq!(export(&old).replace(&format!("{} = \"admin\"\n", account()), ""), lab);
    old.ares(&["tenant", "set", "language", "--weight", "4", "--members", "eve"]).ok();
    old.ares(&["people", "remove", "bob"]).ok();
    let (exported, empty) = (export(&old), export(&new));

    for (valid, invalid, code) in [
        ("weight = 3", "weight = 0", 2),
        ("lease = \"20m\"", "lease = \"1s\"", 2),
        ("nice = 5", "nice = 99999", 2),
        ("tenants = [\"vision\", \"language\"]", "tenants = [\"visoin\"]", 3),
        ("dave = \"none\"", "dave = \"boss\"", 2),
    ] {
        let line = 1 + exported.lines().position(|line| line == valid).unwrap();
        site(&new, &["apply"], &exported.replace(valid, invalid)).code(code).says(&[&format!("line {line},")]);
    }
    let planned = site(&new, &["diff"], &exported).code(1).out;
    assert_eq!(export(&new), empty);

    assert_eq!(site(&new, &["apply"], &exported).ok().out, planned);
    assert_eq!(export(&new), exported);
    assert_eq!(new.json(&["policy", "show"]), old.json(&["policy", "show"]));
    for command in ["tenant", "priority", "partition", "license", "people"] {
        assert_eq!(new.json(&[command, "list"]), old.json(&[command, "list"]), "{command}");
    }
    assert_eq!(site(&new, &["apply", "--prune"], &exported).ok().out, "");

    new.ares(&["tenant", "create", "stray"]).ok();
    site(&new, &["diff"], &exported).ok();
    assert_eq!(site(&new, &["apply", "--prune", "-o", "name"], &exported).ok().out, "tenants.stray\n");
}

#[test]
fn job_defaults_reach_every_client_at_the_lowest_precedence() {
    let cluster = Cluster::with_gpu_node();
    let text = "defaults = { time-limit = '4m', nice = 5, gpu-type = 'v100', env = { A = 'site', B = 'site' } }\n\
                tenants = { own.default-limit = '2m', capped.max-limit = '1m' }";
    site(&cluster, &["apply"], text).ok();
    let minutes_and_nice =
        |id: &str| cluster.job(id.trim()).spec.map(|spec| (spec.limit_ms / 60_000, spec.nice)).unwrap();
    let native = |options: &[&str]| minutes_and_nice(&cluster.submit(&[&["--hold"], options].concat(), "true"));
    let http = |body: Value| {
        let response: Value = serde_json::from_str(&ask(&cluster, "POST /v1/jobs", &body.to_string(), 201)).unwrap();
        minutes_and_nice(&response["id"].to_string())
    };
    let sbatch = |options: &[&str]| {
        let mut command = cluster.command(&[&["--parsable", "--hold", "--wrap=true"], options].concat());
        command.arg0("sbatch");
        minutes_and_nice(&run(command).ok().out)
    };
    assert_eq!([native(&[]), sbatch(&[]), http(json!({ "command": ["true"], "hold": true }))], [(4, 5); 3]);
    assert_eq!(native(&["--nice=0", "--time-limit=9m"]), (9, 0));
    assert_eq!(sbatch(&["--nice=0", "--time=0"]), (0, 0));
    assert_eq!(http(json!({ "command": ["true"], "hold": true, "nice": 0 })), (4, 0));
    assert_eq!([native(&["--tenant=own"]), native(&["--tenant=capped"])], [(2, 5), (1, 5)]);

    cluster.ares(&["slurm-links", "bin"]).ok();
    for (program, args) in [("srun", &["printenv", "A"][..]), ("salloc", &["bin/srun", "printenv", "A"])] {
        let mut command = cluster.command(args);
        command.arg0(program);
        assert_eq!(run(command).ok().out, "site\n", "{program}");
    }

    let repeatable = |command: &str| cluster.ares(&["submit", "--hold", "--request-id=once", "--", command]);
    let first = repeatable("true").ok().out;
    fs::write(cluster.path("ares.toml"), "env.B = 'project'").unwrap();
    assert_eq!(cluster.ares(&["run", "--", "printenv", "A", "B"]).ok().out, "site\nproject\n");
    fs::remove_file(cluster.path("ares.toml")).unwrap();
    for changed in ["defaults.nice = 6", "[defaults]"] {
        site(&cluster, &["apply"], changed).ok();
        assert_eq!(repeatable("true").ok().out, first);
        repeatable("false").says(&["REQUEST_MISMATCH"]);
    }
    assert_eq!(native(&[]), (0, 0));
}

#[test]
fn only_an_admin_changes_defaults_that_affect_what_jobs_run() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.ares(&["people", "set", "oscar", "operator"]).ok();
    let token = cluster.ares(&["token", "create", "--user=oscar", "--expires=1h"]).ok().out;
    let as_operator = |action: &str, defaults: &str| {
        fs::write(cluster.path("site.toml"), format!("[defaults]\n{defaults}\n")).unwrap();
        let mut command = cluster.command(&["site", action, &cluster.path("site.toml").display().to_string()]);
        command.env("ARES_TOKEN", token.trim());
        run(command)
    };
    for defaults in ["env = { BASH_ENV = '/tmp/hook' }", "mount = '/tmp:/usr/bin'"] {
        as_operator("diff", defaults).code(4);
        as_operator("apply", defaults).code(4);
        site(&cluster, &["apply"], &format!("[defaults]\n{defaults}\n")).ok();
        as_operator("apply", &format!("{defaults}\nnice = 3")).ok();
        as_operator("apply", "nice = 3").code(4);
        site(&cluster, &["apply"], "[defaults]\n").ok();
    }
}

#[test]
fn a_site_file_is_rejected_for_the_same_changes_as_the_admin_commands() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let base = "[tenants.lab]\n[tenants.team]\nparent = 'lab'\n[tenants.busy]\n[priorities.rush]\nvalue = 5\n";
    site(&cluster, &["apply"], base).ok();
    cluster.ares(&["submit", "--hold", "--tenant=busy", "--", "true"]).ok();
    cluster.ares(&["service", "deploy", "chat", "--ready=/", "--priority-class=rush", "--", "true"]).ok();
    let before = export(&cluster);
    let refused = |command: &str, options: &[&str], text: &str| {
        let single = cluster.ares(&command.split(' ').collect::<Vec<_>>());
        assert!((2..=5).contains(&single.code), "{single:?}");
        for verb in ["diff", "apply"] {
            site(&cluster, &[&[verb], options].concat(), text).code(single.code);
        }
    };
    for (command, text) in [
        ("tenant set lab --weight=0", "tenants.lab.weight = 0"),
        ("tenant set lab --parent=team", "tenants.lab.parent = 'team'"),
        ("tenant set lab --parent=nobody", "tenants.lab.parent = 'nobody'"),
        ("tenant set lab --limit-gpus=9999999999", "tenants.lab.limit-gpus = 9999999999"),
        ("tenant set lab --default-priority-class=slow", "tenants.lab.default-priority-class = 'slow'"),
        ("tenant set lab --start-within=7m", "tenants.lab.start-within = '7m'"),
        ("tenant create a/b", "[tenants.'a/b']"),
        ("priority set rush --value=5 --tenants=nobody", "priorities.rush = { value = 5, tenants = ['nobody'] }"),
        ("partition set p --constraint=a=b=c", "partitions.p.constraint = 'a=b=c'"),
        (
            "partition set p --default-limit=2h --max-limit=1h",
            "partitions.p = { default-limit = '2h', max-limit = '1h' }",
        ),
        ("license set a/b 1", "licenses.'a/b' = 1"),
        ("policy set --lease=1s", "policy.lease = '1s'"),
        ("policy set --trace-collector=ftp://c.invalid", "policy.trace-collector = 'ftp://c.invalid'"),
        ("policy set --default-priority-class=slow", "policy.default-priority-class = 'slow'"),
        ("people set ann boss", "roles.ann = 'boss'"),
        ("people set root viewer", "roles.root = 'viewer'"),
    ] {
        refused(command, &[], text);
    }
    for (command, omitted) in [
        ("tenant remove busy", "[tenants.busy]\n"),
        ("tenant remove lab", "[tenants.lab]\n"),
        ("priority remove rush", "[priorities.rush]\nvalue = 5\n"),
    ] {
        refused(command, &["--prune"], &format!("{}[roles]\n'{}' = 'admin'", base.replace(omitted, ""), account()));
    }
    assert_eq!(export(&cluster), before);
}

#[test]
fn settings_that_fit_no_node_get_a_warning() {
    let mut cluster = Cluster::start();
    cluster.agent("n1", &["--gpus", "sim:dgx1-v100", "--label", "rack=r1"]);
    cluster.until_ready(1);
    let valid = "defaults = { gpu-type = 'v100-32gb', constraint = 'rack' }\n\
                 partitions.p = { constraint = 'rack=r1', default = true }\n\
                 tenants = { a.guarantee.v100 = 6, b = { guarantee.v100 = 2, limit-types.v100 = 4 } }";
    assert!(!site(&cluster, &["diff"], valid).code(1).err.contains("WARNING"));
    for (right, wrong, warning) in [
        ("v100-32gb", "v10", "type v10:"),
        ("limit-types.v100", "limit-types.h100", "type h100:"),
        ("v100 = 6", "v100 = 60", "62 v100"),
        ("'rack'", "'rakc'", "rakc, which defaults"),
        ("rack=r1", "rack=r1|rack!=r2", "rack=r2, which partitions.p"),
    ] {
        site(&cluster, &["diff"], &valid.replace(right, wrong)).code(1).says(&["WARNING", warning]);
    }
    site(&cluster, &["apply"], "tenants.a.guarantee.v100 = 9").ok().says(&["WARNING"]);
}

#[test]
fn dropping_a_list_warns_only_where_that_opens_the_object() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let listed = "tenants.lab.members = ['root']\npriorities.low = { value = 1, tenants = ['lab'] }\n\
                  priorities.high = { value = 9, preempts = true, tenants = ['lab'] }\n";
    site(&cluster, &["apply"], listed).ok();
    let unlisted = listed.replace(", tenants = ['lab']", "").replace("members = ['root']", "weight = 2");
    let warnings = site(&cluster, &["diff"], &unlisted).code(1).err;
    let opened = Vec::from_iter(warnings.lines().filter(|line| line.contains("is open to all")));
    assert!(matches!(opened[..], [line] if line.contains("priorities.low")), "{warnings}");
}

/// Each row is a command, the same setting in a file, and a word of the warning.
#[test]
fn a_setting_that_cannot_work_warns_alike_in_its_command_and_in_a_file() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("n1", &["--gpus", "sim:dgx1-v100", "--label", "rack=r1"]);
    cluster.until_ready(1);
    let base = "tenants.lab = { owners = ['nobody'], limit-gpus = 4, max-limit = '1h' }\n";
    let warnings = |err: &str| -> Vec<String> {
        err.lines().filter(|line| line.starts_with("WARNING")).map(str::to_owned).collect()
    };
    for (command, table, word) in [
        (
            "partition set p --default --constraint a100|h100",
            "partitions.p = { default = true, constraint = 'a100|h100' }",
            "a100 or h100",
        ),
        (
            "partition set p --default --constraint v100&rack!=r1",
            "partitions.p = { default = true, constraint = 'v100&rack!=r1' }",
            "v100&rack!=r1",
        ),
        (
            "partition set p --default --constraint v100&rack",
            "partitions.p = { default = true, constraint = 'v100&rack' }",
            "",
        ),
        (
            "tenant create a --members * --limit-types v10:1",
            "tenants.a = { members = '*', limit-types.v10 = 1 }",
            "v10",
        ),
        (
            "tenant create a --members * --guarantee v100:9",
            "tenants.a = { members = '*', guarantee.v100 = 9 }",
            "9 v100",
        ),
        (
            "tenant create a --members * --may-borrow false",
            "tenants.a = { members = '*', may-borrow = false }",
            "borrow",
        ),
        (
            "tenant create a --parent lab --guarantee v100:5",
            "tenants.a = { parent = 'lab', guarantee.v100 = 5 }",
            "lab",
        ),
        ("tenant create a --parent lab --guarantee v100:4", "tenants.a = { parent = 'lab', guarantee.v100 = 4 }", ""),
        (
            "tenant create a --parent lab --default-limit 2h",
            "tenants.a = { parent = 'lab', default-limit = '2h' }",
            "1h",
        ),
        ("tenant create a --parent lab --members nobody", "tenants.a = { parent = 'lab', members = 'nobody' }", ""),
        (
            "tenant create a --members nobody --default-for daemon",
            "tenants.a = { members = 'nobody', default-for = 'daemon' }",
            "+daemon",
        ),
        (
            "priority create c --value 5 --preempts --tenants *",
            "priorities.c = { value = 5, preempts = true, tenants = ['*'] }",
            "preemptible",
        ),
        ("tenant create a", "[tenants.a]", "--members"),
    ] {
        site(&cluster, &["apply", "--prune"], base).ok();
        let of_file = warnings(&site(&cluster, &["diff"], &format!("{base}{table}")).code(1).err);
        let of_command = warnings(&cluster.ares(&Vec::from_iter(command.split(' '))).ok().err);
        assert_eq!(of_command, of_file, "{command}");
        assert_eq!(of_command.len(), usize::from(!word.is_empty()), "{command}: {of_command:?}");
        assert!(of_command.iter().all(|warning| warning.contains(word)), "{command}: {of_command:?}");
    }
    cluster.ares(&["partition", "set", "p", "--constraint", "a100|v100"]).ok();
    assert_eq!(cluster.json(&["partition", "list"])[0]["nodes"], json!(["n1"]));
}

#[test]
fn no_list_of_users_takes_a_group_or_keeps_a_removed_user() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.ares(&["tenant", "create", "a"]).ok();
    cluster.ares(&["tenant", "create", "b", "--members", "leaver,nobody"]).ok();
    for list in ["owners", "members", "default-for"] {
        let option = format!("--{list}");
        cluster.ares(&["tenant", "set", "a", &option, "+@vision"]).refused(2, &["getent"]);
        site(&cluster, &["apply"], &format!("tenants.a.{list} = ['@vision']")).code(2).says(&["getent"]);
        cluster.ares(&["tenant", "set", "a", &option, "leaver"]).ok();
    }
    let reservation = ["reservation", "create", "r", "--all", "--duration", "1h", "--users", "@vision"];
    cluster.ares(&reservation).refused(2, &["getent"]);
    cluster.ares(&["people", "set", "@vision", "operator"]).refused(2, &["getent"]);

    assert_eq!(cluster.json(&["people", "remove", "leaver"])["left_tenants"], json!(["a", "b"]));
    let tenants = cluster.json(&["site", "export"])["tenants"].take();
    assert_eq!(tenants["a"], json!({}));
    assert_eq!(tenants["b"]["members"], json!(["nobody"]));
}

#[test]
fn an_old_site_file_cannot_readmit_a_removed_user() {
    let cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    let old = "default-role = 'viewer'\nroles.leaver = 'operator'";
    site(&cluster, &["apply"], old).ok();
    cluster.ares(&["people", "remove", "laever"]).ok().says(&["WARNING"]);
    assert!(!cluster.ares(&["people", "remove", "leaver"]).ok().err.contains("WARNING"));
    cluster.ares(&["people", "set", "--newcomers", "none"]).ok();
    for verb in ["diff", "apply"] {
        site(&cluster, &[verb], old).code(5).says(&["line 2,"]);
    }
    site(&cluster, &["apply"], &old.replace("operator", "none")).ok();
    cluster.ares(&["people", "set", "leaver", "user"]).ok();
    site(&cluster, &["apply"], old).ok();
}
