mod rules;

use std::fs;

use rand::prelude::*;

use super::record::Verdict;
use super::*;

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../cli/tests/scheduler/slurm_site");
const MINIMAL: &str = "ClusterName=lab\nAccountingStorageEnforce=limits\n";

/// The TOML and the JSON output for these files.
fn import(files: &[(&str, &str)]) -> Result<(String, Value), Failure> {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let given = |name: &str| Some(directory.path().join(name)).filter(|path| path.exists());
    let slurm_conf = directory.path().join("slurm.conf");
    let records = read(&Args { slurm_conf, gres: None, accounts: given("accounts.cfg"), qos: given("qos.txt") })?;
    let import = translate(&records)?;
    assert!(records.iter().flat_map(|record| &record.settings).all(|setting| !setting.findings().is_empty()));
    Ok((report::to_toml(&import, &records), report::to_json(&import, &records)))
}

fn with_accounts(dump: &str, qos: &str) -> Value {
    import(&[("slurm.conf", MINIMAL), ("accounts.cfg", dump), ("qos.txt", qos)]).unwrap().1
}

/// The lost settings that a line of the files has.
fn lost(output: &Value) -> Vec<String> {
    lost_where(output, |line| line > 0)
}

fn lost_where(output: &Value, is_wanted_line: fn(u64) -> bool) -> Vec<String> {
    let findings = output["settings"].as_array().unwrap().iter().filter(|it| it["verdict"] == json!(Verdict::Lost));
    let findings = findings.filter(|it| is_wanted_line(it["line"].as_u64().unwrap()));
    let mut lost: Vec<String> =
        findings.map(|it| format!("{}={}", it["key"].as_str().unwrap(), it["value"].as_str().unwrap())).collect();
    lost.dedup();
    lost
}

#[test]
fn slurm_time_formats_are_parsed() {
    for (time, expected) in [
        ("90", json!("1h30m")),
        ("90:01", json!("1h31m")),
        ("2:00:00", json!("2h")),
        ("2-12", json!("2d12h")),
        ("1-0:30", json!("1d30m")),
        ("1-00:00:00", json!("1d")),
        ("Unlimited", Value::Null),
    ] {
        let (_, output) = import(&[("slurm.conf", &format!("partitionname=p maxtime={time}"))]).unwrap();
        assert_eq!((&output["site"]["partitions"]["p"]["max-limit"], lost(&output)), (&expected, vec![]), "{time}");
    }
    for time in ["0", "2h", "9999-0"] {
        let (_, output) = import(&[("slurm.conf", &format!("PartitionName=p MaxTime={time}"))]).unwrap();
        assert_eq!(lost(&output), [format!("MaxTime={time}")]);
    }
}

#[test]
fn an_import_error_names_its_file_and_line() {
    for (name, text, line) in [
        ("slurm.conf", "ClusterName=a\nNodeName=n[1-2] idle", 2),
        ("slurm.conf", "ClusterName=a\n\nNodeName=n[1-", 3),
        ("slurm.conf", "NodeName=n1 \\\n CPUs=2\nPartitionName=p Nodes=\"n1", 3),
        ("slurm.conf", "ClusterName=a\nInclude missing.conf", 2),
        ("slurm.conf", "ClusterName=a\ninclude slurm.conf", 2),
        ("gres.conf", "Name=fpga File=/dev/fpga[", 1),
        ("accounts.cfg", "Cluster - 'a'\nParent - 'b'\nUser - 'ann'", 3),
        ("accounts.cfg", "Cluster - 'a'\nCluster - 'b'", 2),
        ("accounts.cfg", "Account - 'a:Fairshare=1", 1),
        ("accounts.cfg", "Cluster|Account|User", 1),
        ("qos.txt", "Name|Priority\nnormal|0\nhigh", 3),
    ] {
        let message = import(&[("slurm.conf", MINIMAL), (name, text)]).expect_err(text).message;
        assert!(message.contains(&format!("{name}, line {line}")), "{text}: {message}");
    }
    for (name, text) in [("slurm.conf", "Name=gpu"), ("accounts.cfg", "# none"), ("qos.txt", "normal|0|00:00:00")] {
        assert!(import(&[("slurm.conf", MINIMAL), (name, text)]).expect_err(text).message.contains(name));
    }
}

#[test]
fn included_files_are_read_in_order() {
    let (_, output) = import(&[
        ("slurm.conf", "Include conf.d/*.conf\nPartitionName=p Nodes=n1"),
        ("conf.d/1.conf", "PartitionName=DEFAULT MaxTime=10 DefaultTime=5"),
        ("conf.d/2.conf", "PartitionName=DEFAULT MaxTime=20\nInclude nodes.conf"),
        ("conf.d/2.conf.old", "PartitionName=DEFAULT MaxTime=30"),
        ("nodes.conf", "NodeName=n1"),
    ])
    .unwrap();
    let expected = json!({ "constraint": "partition-p", "max-limit": "20m", "default-limit": "5m" });
    assert_eq!(output["site"]["partitions"]["p"], expected);
    assert_eq!(output["nodes"], json!([{ "name": "n1", "label": ["partition-p=yes"], "device": [] }]));
}

#[test]
fn names_stay_distinct_after_invalid_characters_are_replaced() {
    let assigned = names::assign(&["a b", "a-b", "a+b", "a b"], names::object_name);
    assert_eq!(json!(assigned), json!({ "a b": "a-b-2", "a-b": "a-b", "a+b": "a-b-3" }));
    let output = with_accounts("User - ann\nAccount - default\nParent - default\nUser - bob", "Name");
    assert_eq!(output["site"]["tenants"], json!({ "root": { "members": ["ann"] }, "default": { "members": ["bob"] } }));
}

#[test]
fn an_accounts_total_is_a_limit_of_its_tenant_unless_a_qos_overrides_it() {
    let dump = "Account - a:GrpTRES=gres/gpu=16,cpu=64:QOS=normal,high";
    let output = with_accounts(dump, "Name|GrpTRES\nhigh|gres/gpu=32");
    let tenant = &output["site"]["tenants"]["a"];
    assert_eq!(json!([tenant["limit-cores"], tenant["limit-gpus"]]), json!([64, null]));
    let rule = json!({ "when": { "tenant": "a" }, "unless": { "class": "high" }, "per-tenant": { "gpus": 16 } });
    assert_eq!((&output["site"]["rules"]["tenant-a"], lost(&output)), (&rule, vec![]));
}

#[test]
fn defaults_of_slurm_that_do_not_carry_over_are_reported() {
    let node = "ClusterName=a\nNodeName=n1 Sockets=2 CoresPerSocket=24 Gres=gpu:a100:4(S:0,1)\n";
    let (text, output) = import(&[("slurm.conf", node)]).unwrap();
    assert_eq!(output["site"]["policy"]["max-priority"], 0);
    let keys: Vec<String> =
        lost_where(&output, |line| line == 0).iter().map(|it| it.split('=').next().unwrap().to_owned()).collect();
    let confinement = ["ConstrainCores", "ConstrainDevices", "ConstrainRAMSpace"];
    assert_eq!(keys, [&["DefCpuPerGPU", "MaxCPUsPerNode", "DefMemPerNode", "PriorityType"][..], &confinement].concat());
    assert!(text.contains("12 per GPU"), "{text}");

    let explicit = "DefCpuPerGPU=4 DefMemPerGPU=100 PriorityType=priority/basic TaskPlugin=task/affinity,task/cgroup";
    let conf = format!("{node}{explicit}");
    let (_, output) = import(&[("slurm.conf", &conf)]).unwrap();
    let expected = ["TaskPlugin=task/affinity,task/cgroup", "MaxCPUsPerNode=unlimited"];
    assert_eq!(lost_where(&output, |_| true), expected);
    let cgroup = "ConstrainCores=yes\nConstrainDevices=no\nConstrainRAMSpace=yes\nAllowedRAMSpace=100";
    let (_, output) = import(&[("slurm.conf", &conf), ("cgroup.conf", cgroup)]).unwrap();
    assert_eq!(lost_where(&output, |_| true), ["ConstrainDevices=no", "MaxCPUsPerNode=unlimited"]);
}

#[test]
fn the_interactive_step_becomes_a_setting_and_private_directories_need_none() {
    let conf = "LaunchParameters=mem_sort,use_interactive_step JobContainerType=job_container/tmpfs PrologFlags=X11";
    let (text, output) = import(&[("slurm.conf", conf)]).unwrap();
    assert_eq!(output["slurm"]["interactive-step"], true);
    assert!(text.contains("interactive-step = true"), "{text}");
    assert_eq!(lost(&output), ["PrologFlags=X11"]);
}

#[test]
fn a_partition_of_all_nodes_gets_a_constraint_if_another_is_restricted() {
    let conf = "NodeName=n[1-2]\nPartitionName=all Nodes=ALL\nPartitionName=own Nodes=n1";
    for (access, constraint) in [("", Value::Null), (" AllowAccounts=a", json!("partition-all"))] {
        let (_, output) = import(&[("slurm.conf", &format!("{conf}{access}"))]).unwrap();
        assert_eq!(output["site"]["partitions"]["all"]["constraint"], constraint);
    }
}

#[test]
fn a_root_only_partition_does_not_open_restricted_nodes() {
    let conf = "NodeName=n[1-2]\nPartitionName=all Nodes=ALL RootOnly=YES\nPartitionName=own Nodes=n1 AllowAccounts=a";
    let (_, output) = import(&[("slurm.conf", conf)]).unwrap();
    assert_eq!(output["site"]["partitions"]["all"]["constraint"], Value::Null);
}

#[test]
fn the_advice_on_cores_and_memory_for_the_system_names_the_agents_unit() {
    let (_, output) =
        import(&[("slurm.conf", "ClusterName=a\nNodeName=n1 MemSpecLimit=8000 CoreSpecCount=2")]).unwrap();
    for (key, advice) in [("MemSpecLimit", "MemoryMax="), ("CoreSpecCount", "CPUAffinity=")] {
        let finding = output["settings"].as_array().unwrap().iter().find(|it| it["key"] == key).unwrap();
        assert!(finding["note"].as_str().unwrap().contains(advice), "{finding}");
    }
}

#[test]
fn preemption_that_the_import_widens_is_reported() {
    let qos = "Name|Priority|Preempt\nlow|1|\nnormal|2|low\nhigh|3|normal";
    let (_, output) = import(&[("slurm.conf", "PreemptType=preempt/qos"), ("qos.txt", qos)]).unwrap();
    assert_eq!(
        output["site"]["priorities"]["normal"],
        json!({ "value": 2, "tenants": ["*"], "preempts": true, "preemptible": true })
    );
    assert_eq!(lost(&output), ["Preempt=normal"]);
}

#[test]
fn a_deep_account_tree_is_flattened() {
    let dump: String = (1..=9).map(|n| format!("Account - a{n}\nParent - a{n}\n")).collect();
    let output = with_accounts(&dump, "Name");
    assert_eq!(output["site"]["tenants"]["a9"]["parent"], "a7");
    assert_eq!(lost(&output), ["Account=a9"]);
}

/// Each damaged file is refused, or yields valid TOML whose comments add nothing to it.
#[test]
fn damaged_files_never_cause_a_panic() {
    const NAMES: [&str; 6] =
        ["slurm.conf", "conf.d/campus-nodes.conf", "gres.conf", "cgroup.conf", "accounts.cfg", "qos.txt"];
    const PIECES: [&str; 20] = [
        "'",
        "\"",
        "\\",
        "\n",
        "\r",
        "#",
        "=",
        ",",
        "[",
        "]",
        "-",
        ":",
        "|",
        "(",
        " ",
        "0",
        "99999999999",
        "é",
        "\x1b",
        "\u{212a}",
    ];
    let originals = NAMES.map(|name| fs::read_to_string(Path::new(FIXTURE).join(name)).unwrap());
    let mut accepted = 0;
    for seed in 0..400 {
        let (mut rng, mut texts) = (StdRng::seed_from_u64(seed), originals.clone());
        for _ in 0..rng.random_range(1..4) {
            let text = &mut texts[rng.random_range(0..NAMES.len())];
            let start = text.floor_char_boundary(rng.random_range(0..text.len()));
            let end = text.floor_char_boundary(start + rng.random_range(0..6));
            text.replace_range(start..end, PIECES.choose(&mut rng).unwrap());
        }
        let files: Vec<(&str, &str)> = NAMES.into_iter().zip(texts.iter().map(String::as_str)).collect();
        if let Ok((text, output)) = import(&files) {
            assert_eq!(toml::from_str::<Value>(&text).unwrap(), output["site"], "seed {seed}");
            accepted += 1;
        }
    }
    assert!(accepted > 40, "{accepted}");
}
