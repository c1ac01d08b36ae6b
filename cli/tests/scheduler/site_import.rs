//! `ares site import`: the manual's page, and a site with most of what Slurm's files can contain.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::harness::{Cluster, ares, run};

const PAGE: &str = include_str!("../../../docs/admin/from-slurm.md");

/// The page's code blocks that have this word after their language.
fn blocks(tag: &str) -> Vec<&'static str> {
    let fenced = PAGE.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    let found: Vec<&str> = fenced.filter(|(info, _)| info.split(' ').nth(1) == Some(tag)).map(|it| it.1).collect();
    assert!(!found.is_empty(), "the page has no block for {tag}");
    found
}

fn shell(cluster: &Cluster, script: &str) -> String {
    let template = cluster.command(&[]);
    let mut command = Command::new("bash");
    command.args(["-ec", script]).current_dir(cluster.path("")).stdin(Stdio::null());
    for (name, value) in template.get_envs() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    let directory = Path::new(template.get_program()).parent().unwrap();
    command.env("PATH", format!("{}:/usr/bin:/bin", directory.display())).env("HOME", cluster.path(""));
    run(command).ok().out
}

#[test]
fn the_manuals_slurm_import_example_runs_as_written() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    for name in ["slurm.conf", "accounts.cfg", "qos.txt", "agent.toml"] {
        fs::write(cluster.path(name), blocks(name)[0]).unwrap();
    }
    let [import, apply, submit] = blocks("run")[..] else { panic!("the page has other steps") };

    shell(&cluster, import);
    let site = fs::read_to_string(cluster.path("site.toml")).unwrap();
    for part in blocks("site.toml")[0].split("\n\n") {
        assert!(site.contains(part), "{part}\nis not in\n{site}");
    }
    assert!(site.contains(&format!("# gpu[01-04]:\n#     {}", blocks("agent.toml")[0])), "{site}");

    let config = cluster.path("agent.toml").display().to_string();
    cluster.agent("gpu01", &["--config", &config, "--gpus", "sim:hgx-h100"]);
    cluster.until_ready(1);
    shell(&cluster, apply);
    let output = shell(&cluster, submit);
    assert!(output.ends_with(blocks("first.out")[0]), "{output}");

    // The QOS `normal` allows a user 8 GPUs, and `spot` any number for 12 hours.
    let submit = |flags: &str| {
        let words = format!("submit -o json --hold --wait-for-nodes --tenant vision --partition gpu {flags} -- true");
        cluster.ares(&Vec::from_iter(words.split(' ')))
    };
    submit("--gpus 8").ok();
    submit("--nodes 2 --gpus-per-node 8 --priority-class spot --time-limit 12h").ok();
    let refusal = submit("--nodes 2 --gpus-per-node 8");
    assert!(["NEVER_FITS", "RULE_REFUSED"].iter().any(|code| refusal.err.contains(code)), "{refusal:?}");
    submit("--priority-class spot --time-limit 13h").says(&["RULE_REFUSED"]);
    cluster.ares(&["cancel", "--user", "*"]).ok();
}

#[test]
fn an_imported_site_applies_and_its_nodes_join_their_partitions() {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scheduler/slurm_site");
    let import = |format: &str| {
        let mut command = ares(&["site", "import", "slurm.conf", "--accounts=accounts.cfg", "--qos=qos.txt", format]);
        command.current_dir(&fixture);
        run(command).ok()
    };
    let site = import("--output=table").out;
    assert_eq!(site, fs::read_to_string(fixture.join("site.toml")).unwrap());

    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    fs::write(cluster.path("site.toml"), &site).unwrap();
    cluster.ares(&["site", "apply", "site.toml"]).ok();
    cluster.ares(&["site", "diff", "site.toml"]).ok();

    let lines = site.lines().skip_while(|line| *line != "# fpga1:").skip(1);
    let lines: Vec<&str> = lines.map_while(|line| line.strip_prefix("#     ")).collect();
    fs::write(cluster.path("agent.toml"), lines.join("\n")).unwrap();
    let config = cluster.path("agent.toml").display().to_string();
    cluster.agent("fpga1", &["--config", &config]);
    cluster.until_ready(1);
    let partitions = cluster.json(&["partition", "list"]);
    let with_node = partitions.as_array().unwrap().iter().filter(|it| it["nodes"] == json!(["fpga1"]));
    assert_eq!(Value::from_iter(with_node.map(|it| it["name"].clone())), json!(["all", "cpu", "r-d"]));

    let findings = import("--output=json").json()["settings"].take();
    let unknown: Vec<&Value> = findings.as_array().unwrap().iter().filter(|it| it["verdict"] == "unknown").collect();
    assert_eq!(
        Value::from_iter(unknown.iter().map(|it| json!([it["key"], it["value"]]))),
        json!([["StoragePass", null]])
    );
}
