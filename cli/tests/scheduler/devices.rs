//! Devices that a site declares for its nodes, and licenses, on a cluster of real processes.

mod gpu_shares;

use std::fs;

use serde_json::{Value, json};

use crate::harness::{Cluster, ares, skipped};

/// `boards` has two FPGAs by an option, `cards` a capture card by the agent's file. Plain files stand for the device files.
fn site() -> Cluster {
    let mut cluster = Cluster::start();
    for file in ["fpga0", "fpga1", "card"] {
        fs::write(cluster.path(file), "").expect("a file");
    }
    let fpgas = format!("type=fpga,count=2,file={},variable=FPGAS", cluster.path("fpga{n}").display());
    cluster.agent("boards", &["--device", &fpgas]);

    let (file, dir, card) = (cluster.path("my-agent.toml"), cluster.path("cards"), cluster.path("card"));
    let own = format!("dir = {dir:?}\nserver = {:?}\njoin-token = {:?}", cluster.servers[0], cluster.token);
    let device = format!("[[device]]\ntype = \"capture\"\nfile = {card:?}\nvariable = \"CARD\"\nvalue = \"card{{n}}\"");
    fs::write(&file, format!("{own}\nallow-root-jobs = true\n\n{device}\n")).expect("a file");
    let mut command = ares(&["agent", "--name", "cards", "--config"]);
    command.arg(&file);
    cluster.run_agent("cards", command);
    cluster.until_ready(2);
    cluster
}

fn devices_of(cluster: &Cluster, name: &str) -> Value {
    cluster.json(&["nodes", name])[0]["devices"].clone()
}

#[test]
fn each_job_gets_exclusive_devices() {
    let cluster = site();
    assert_eq!(devices_of(&cluster, "boards"), json!({ "fpga": { "count": 2, "free": 2, "linked": [] } }));
    cluster.ares(&["run", "--device", "capture", "--", "sh", "-c", "echo \"has $CARD\""]).ok().shows(&["has card0"]);

    let notes = cluster.path("notes");
    let note = format!("echo \"$ARES_JOB_ID has $FPGAS\" >> '{}'", notes.display());
    let noted = |text: &str| fs::read_to_string(&notes).unwrap_or_default().lines().any(|line| line == text);
    let first = cluster.submit(&["--device", "fpga", "--device", "fpga:1"], &format!("{note}; sleep 300"));
    cluster.until("the first job runs", |_| noted(&format!("{first} has 0,1")));
    assert_eq!(devices_of(&cluster, "boards"), json!({ "fpga": { "count": 2, "free": 0, "linked": [] } }));
    cluster.ares(&["nodes"]).ok().shows(&["fpga: 0/2 free", "capture: 1/1 free"]);
    cluster.ares(&["show", &first]).ok().shows(&["fpga:2", "fpga 0,1"]);

    let second = cluster.submit(&["--device", "fpga"], &note);
    let why = cluster.json(&["why", &second]);
    assert_eq!((&why["code"], &why["holders"][0]["devices"]), (&"DEVICES_BUSY".into(), &json!({ "fpga": 2 })), "{why}");
    cluster.ares(&["why", &second]).ok().shows(&[&format!("job {first} "), "fpga:2 on boards"]);
    let preview = cluster.json(&["submit", "--device", "fpga:2", "--dry-run", "--", "true"]);
    assert_eq!(preview["code"], "DEVICES_BUSY", "{preview}");
    cluster.ares(&["run", "--", "sh", "-c", "echo \"none: $FPGAS$CARD.\""]).ok().shows(&["none: ."]);

    cluster.ares(&["cancel", &first]).ok();
    cluster.ares(&["wait", &second]).ok();
    assert!(noted(&format!("{second} has 0")), "{:?}", fs::read_to_string(&notes));
    cluster.ares(&["show", &second]).ok().shows(&["ares submit --device fpga:1 "]);

    let unknown = ["submit", "--device", "fpgo", "--", "true"];
    let expected =
        ["\"fpgo\" is neither a device of a machine nor a license; known: capture, fpga", "ares license list"];
    cluster.ares(&unknown).refused(3, &expected);
    cluster.ares(&["submit", "--device", "fpga:0", "--", "true"]).misused(&["is no TYPE:N"]);
}

#[test]
fn a_job_gets_devices_that_the_agent_config_lists_as_linked() {
    let mut cluster = Cluster::start();
    let (file, dir) = (cluster.path("my-agent.toml"), cluster.path("boards"));
    let own = format!("dir = {dir:?}\nserver = {:?}\njoin-token = {:?}", cluster.servers[0], cluster.token);
    let write = |linked: &str| {
        let device = format!("[[device]]\ntype = \"fpga\"\ncount = 5\nvariable = \"FPGAS\"\nlinked = {linked}");
        fs::write(&file, format!("{own}\nallow-root-jobs = true\n\n{device}\n")).expect("a file");
    };
    // A simulated machine has cores for three jobs, whatever this one has.
    let agent = ["agent", "--name", "boards", "--gpus", "sim:hgx-h100", "--config", file.to_str().expect("a text")];
    for (wrong, expected) in [
        ("[[0, 1], [1, 2]]", "linked has fpga 1 in two groups"),
        ("\"4-5\"", "linked names fpga 5, but their numbers go from 0 to 4"),
        ("[0, 1]", "in a file [[0, 1], [2, 3]]"),
    ] {
        write(wrong);
        cluster.ares(&agent).code(2).says(&[expected]);
    }
    write("[[0, 2], [1, 3]]");
    cluster.run_agent("boards", ares(&agent));
    cluster.until_node(0, "READY");
    assert_eq!(devices_of(&cluster, "boards")["fpga"]["linked"], json!([[0, 2], [1, 3]]));

    for (requested, given) in [("fpga:1", "4"), ("fpga:2", "0,2"), ("fpga:1", "1")] {
        let note = cluster.path(given);
        cluster
            .submit(&["--device", requested], &format!("touch '{}'\"$FPGAS\"; sleep 300", cluster.path("").display()));
        cluster.until(&format!("the job has {given}"), |_| note.exists());
    }
}

/// Two devices that each node has stand in for those of a site.
#[test]
fn unallocated_devices_are_blocked_on_nodes_with_simulated_gpus() {
    let mut cluster = Cluster::start();
    let devices = ["--device", "type=one,file=/dev/full", "--device", "type=other,file=/dev/zero"];
    cluster.agent("simulated", &[&["--gpus", "sim:hgx-h100"], &devices[..]].concat());
    cluster.agent("real", &[]);
    let means = |cluster: &Cluster, name: &str| {
        let nodes = cluster.json(&["nodes"]);
        let node = nodes.as_array().into_iter().flatten().find(|node| node["name"] == name);
        node.map(|node| node["enforced"]["devices"].clone())
    };
    cluster.until("both have joined", |cluster| means(cluster, "simulated").and(means(cluster, "real")).is_some());
    assert_eq!(means(&cluster, "simulated"), means(&cluster, "real"));
    if means(&cluster, "real") == Some("open".into()) {
        cluster.ares(&["nodes", "simulated"]).ok().shows(&["devices: open"]);
        return skipped("unallocated_devices_are_blocked: no control group can close device files here");
    }
    let script = "head -c1 /dev/full | wc -c; head -c1 /dev/zero 2>/dev/null | wc -c";
    let ran = cluster.ares(&["run", "--quiet", "--gpus", "1", "--device", "one", "--", "sh", "-c", script]).ok();
    assert_eq!(ran.out, "1\n0\n");
}

#[test]
fn license_count_limits_concurrent_jobs() {
    let cluster = site();
    cluster.ares(&["license", "set", "solver", "1"]).ok().says(&["License solver: at most 1 in use"]);
    let first = cluster.submit(&["--device", "solver"], "sleep 300");
    cluster.until_state(&first, "RUNNING");
    assert_eq!(cluster.json(&["license", "list"]), json!([{ "name": "solver", "count": 1, "held": 1 }]));

    let second = cluster.submit(&["--device", "solver:1", "--device", "fpga"], "true");
    let why = cluster.json(&["why", &second]);
    assert_eq!(
        (&why["code"], &why["holders"][0]["devices"]),
        (&"LICENSES_BUSY".into(), &json!({ "solver": 1 })),
        "{why}"
    );
    cluster.ares(&["why", &second]).ok().shows(&[&format!("job {first} "), "solver:1"]);
    cluster.ares(&["license", "set", "solver", "2"]).ok();
    cluster.ares(&["wait", &second]).ok();
    cluster.ares(&["show", &second]).ok().shows(&["fpga:1, solver:1"]);

    cluster.ares(&["license", "set", "fpga", "1"]).refused(5, &["\"fpga\" is already the name of a device type"]);
    cluster.ares(&["license", "set", "solver", "0"]).ok().says(&["is deleted"]);
    cluster.ares(&["license", "set", "solver", "0"]).refused(3, &["no license \"solver\"", "ares license list"]);
    cluster.ares(&["submit", "--device", "solver", "--", "true"]).refused(3, &["neither a device"]);
    assert_eq!(cluster.json(&["show", &first])["state"], "RUNNING");
}
