//! Limits, defaults and tiers, as they appear in the printed file.

use std::collections::BTreeMap;

use super::*;

/// The parsed TOML, and the lost settings.
fn site_of(conf: &str, dump: &str, qos: &str) -> (Value, Vec<String>) {
    let conf = format!("{MINIMAL}{conf}");
    let files = [("slurm.conf", conf.as_str()), ("accounts.cfg", dump), ("qos.txt", qos)];
    let (text, output) = import(&Vec::from_iter(files.into_iter().filter(|(_, text)| !text.is_empty()))).unwrap();
    (toml::from_str(&text).unwrap(), lost(&output))
}

fn parse(toml: &str) -> Value {
    toml::from_str(toml).unwrap()
}

#[test]
fn four_qos_keep_their_limits() {
    let qos = "Name|Priority|GrpTRES|MinTRES|MaxTRES|MaxTRESMins|MaxWall|MaxTRESPU|MaxJobsPU|MaxSubmitPU|MaxTRESPA
        normal|10|||||2-00:00:00|gres/gpu=16,gres/gpu:h100=8||500|cpu=2K,mem=1T
        dev|100|gres/gpu=8||gres/gpu=2,node=1||00:30:00||1||
        long|0||gres/gpu=1|gres/gpu=4,gres/gpu:h100=2|gres/gpu=6000|7-00:00:00|node=2|||
        closed|0|||||||0||";
    let (site, lost) = site_of("", "", qos);
    let expected = r#"
        [class-normal]
        when = { class = "normal" }
        require = { time-limit = "..2d" }
        per-user = { gpus = 16, types = { h100 = 8 }, pending = 500 }
        per-tenant = { cores = 2048, mem = "1024GiB" }
        [class-dev]
        when = { class = "dev" }
        require = { time-limit = "..30m", gpus = "..2", nodes = "..1" }
        per-user = { jobs = 1 }
        total = { gpus = 8 }
        [class-long]
        when = { class = "long" }
        require = { time-limit = "..7d", gpus = "1..4", gpu-time = "..4d4h" }
        [class-long-h100]
        when = { class = "long", gpu-type = "h100", given = ["gpu-type"] }
        require = { gpus = "..2" }
        [class-closed]
        when = { class = "closed" }
        per-user = { jobs = 0 }"#;
    assert_eq!(site["rules"], parse(expected));
    assert_eq!(lost, ["AccountingStorageEnforce=limits", "MaxTRESPU=node=2"]);
}

#[test]
fn partitions_share_the_caps_of_their_qos_and_admit_only_some_classes() {
    let conf = "PartitionName=a QOS=gpus AllowQos=normal\nPartitionName=b QOS=gpus DenyQos=normal MaxNodes=4 MinNodes=2\n\
                PartitionName=c AllowQos=unused";
    let (site, lost) = site_of(conf, "Cluster - c:QOS=normal,high", "Name|GrpTRES\ngpus|gres/gpu=8\nhigh|");
    let expected = r#"
        partitions = { when = { partition = ["a", "b"] }, total = { gpus = 8 } }
        partition-a = { when = { partition = "a" }, require = { class = "normal" } }
        partition-b = { when = { partition = "b" }, require = { class = "high", nodes = "2..4" } }
        [partition-c]
        when = { partition = "c" }
        total = { jobs = 0 }
        message = "This partition admits no class that is in use.""#;
    assert_eq!((&site["rules"], lost), (&parse(expected), vec![]));

    let (site, lost) = site_of("PartitionName=a QOS=gpus AllowQos=high", "", "");
    assert_eq!(site["rules"], Value::Null);
    assert_eq!(lost[1..], ["QOS=gpus", "AllowQos=high"]);
}

#[test]
fn a_count_that_the_import_splits_or_joins_is_reported() {
    let conf = "PartitionName=a QOS=normal\nPartitionName=b";
    assert_eq!(site_of(conf, "Cluster - c", "Name|MaxWall|GrpJobs\nnormal|60|4").1, ["GrpJobs=4"]);
    let dump = "Cluster - c:MaxJobs=4\nAccount - a\nAccount - b\nParent - a\nUser - ann\nParent - b\nUser - ";
    for (user, expected) in [("bob", vec![]), ("ann", vec!["MaxJobs=4"])] {
        let (site, lost) = site_of("", &format!("{dump}{user}"), "Name|MaxTRESPU\nnormal|gres/gpu=2");
        assert_eq!(site["rules"], parse("all = { per-user = { gpus = 2, jobs = 4 } }"));
        assert_eq!(lost, expected);
    }
}

#[test]
fn defaults_per_gpu_and_per_core_become_rules() {
    let conf =
        "DefMemPerCPU=2048 DefCpuPerGPU=8 MaxArraySize=1001\nPartitionName=p DefMemPerNode=500 DefMemPerGPU=4096";
    let expected = r#"
        all = { default = { mem-per-core = "2GiB" }, require = { tasks = "..1001" } }
        all-gpus = { when = { gpus = "1.." }, default = { cores-per-gpu = 8 } }
        partition-p = { when = { partition = "p" }, default = { mem = "500MiB" } }
        partition-p-gpus = { when = { partition = "p", gpus = "1.." }, default = { mem-per-gpu = "4GiB" } }"#;
    let (site, lost) = site_of(conf, "Cluster - c", "");
    assert_eq!((&site["rules"], lost), (&parse(expected), vec![]));
}

#[test]
fn a_qos_and_a_default_of_single_users_become_rules() {
    let dump = "Account - a\nParent - a\nUser - ann:QOS+=high:DefaultQOS=high\nUser - bob\nUser - cy";
    let (site, lost) = site_of("", dump, "Name\nhigh");
    assert_eq!(site["priorities"]["high"]["tenants"], json!(["a"]));
    assert_eq!(site["tenants"]["a"]["default-priority-class"], "normal");
    let expected = r#"
        class-high = { when = { class = "high", tenant = "a" }, require = { user = ["ann"] } }
        user-ann = { when = { tenant = "a", user = "ann" }, default = { class = "high" } }"#;
    assert_eq!((&site["rules"], lost), (&parse(expected), vec![]));

    let dump = format!("{dump}\nAccount - b\nParent - b\nUser - ann");
    assert_eq!(site_of("", &dump, "Name\nhigh").1, ["QOS=+high"]);
}

#[test]
fn a_qos_crosses_tenants_if_its_lead_outweighs_fair_share() {
    let qos = "Name|Priority\nlow|0\nnormal|20\nhigh|30\ntop|100";
    for (weights, values, crossing) in [
        ("PriorityWeightQOS=1000", [0, 20, 30, 100], vec![]),
        ("PriorityWeightQOS=1250", [0, 20, 30, 100], vec!["top"]),
        ("PriorityWeightQOS=5000", [-20, 0, 10, 80], vec!["low", "top"]),
        ("PriorityWeightQOS=100 PriorityFlags=NO_NORMAL_ALL", [-20, 0, 10, 80], vec!["low", "high", "top"]),
        ("PriorityWeightQOS=5000 PriorityType=priority/basic", [0, 20, 30, 100], vec![]),
    ] {
        let (site, _) = site_of(&format!("PriorityWeightFairshare=1000 {weights}"), "", qos);
        let names = ["low", "normal", "high", "top"];
        assert_eq!(json!(names.map(|name| &site["priorities"][name]["value"])), json!(values), "{weights}");
        let actual =
            Vec::from_iter(names.into_iter().filter(|name| site["priorities"][name]["across-tenants"] == true));
        assert_eq!(actual, crossing, "{weights}");
    }
}

const TIERS: &str = "NodeName=n[1-2]\nPartitionName=scavenge Nodes=ALL PriorityTier=1
    PartitionName=main Nodes=n1 PriorityTier=5 Default=YES PreemptMode=OFF
    PartitionName=own Nodes=n2 PriorityTier=9 AllowAccounts=a\n";
const PREEMPTION: &str = "PreemptType=preempt/partition_prio PreemptMode=REQUEUE";

#[test]
fn tiers_of_partitions_become_classes() {
    let (site, lost) = site_of(&format!("{TIERS}{PREEMPTION}"), "Account - a", "");
    let expected = r#"
        tier-1 = { value = -4, across-tenants = true, preemptible = true }
        tier-5 = { value = 0, preempts = true, tenants = ["*"] }
        tier-9 = { value = 4, across-tenants = true, preempts = true, tenants = ["*"] }"#;
    assert_eq!((&site["priorities"], lost), (&parse(expected), vec![]));
    let rule = "when.partition = 'own'\ndefault.class = 'tier-9'\nrequire.class = 'tier-9'";
    assert_eq!(site["rules"]["partition-own"], parse(rule));

    let factors =
        "PartitionName=a\nPartitionName=b PriorityJobFactor=2\nPriorityWeightFairshare=10 PriorityWeightPartition=";
    for (weight, crosses) in [(19, Value::Null), (20, json!(true))] {
        let (site, _) = site_of(&format!("{factors}{weight}"), "", "");
        assert_eq!(site["priorities"]["tier-2"]["across-tenants"], crosses);
    }
}

#[test]
fn beside_qos_a_tier_that_preempts_every_neighbour_gives_owners() {
    for (preemption, owners) in [
        (PREEMPTION, json!(["a"])),
        ("PreemptType=preempt/qos PreemptMode=REQUEUE", Value::Null),
        (&format!("{PREEMPTION}\nPartitionName=peer Nodes=n2 PriorityTier=9"), Value::Null),
        (&format!("{PREEMPTION}\nPartitionName=safe Nodes=n2 PreemptMode=OFF"), Value::Null),
    ] {
        let (site, lost) = site_of(&format!("{TIERS}{preemption}"), "Account - a:QOS=normal,long", "Name\nlong");
        assert_eq!(site["partitions"]["own"]["owners"], owners, "{preemption}");
        assert!(lost.contains(&"PriorityTier=5".to_owned()));
    }
}

#[test]
fn accounts_with_equal_limits_share_rules_and_those_beyond_the_last_rule_are_reported() {
    let dump: String = (0..300).map(|n| format!("Account - a{n}:GrpJobs=9:MaxJobs=4\n")).collect();
    let (site, lost) = site_of("", &dump, "");
    assert_eq!((site["rules"].as_object().unwrap().len(), lost), (1, vec![]));

    let users: String = (0..258).map(|n| format!("User - {n}@{}:MaxJobs={n}\n", "x".repeat(60))).collect();
    let (site, lost) = site_of("", &format!("Account - a\nParent - a\n{users}"), "");
    let rules = site["rules"].as_object().unwrap();
    assert_eq!((rules.len(), lost), (256, vec!["MaxJobs=256".to_owned(), "MaxJobs=257".to_owned()]));
    let is_valid = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    assert!(rules.keys().all(|name| name.len() <= 64 && name.chars().all(is_valid)));
}

/// Each account with those above it, nearest first.
const ACCOUNTS: [&[&str]; 4] = [&["a"], &["a1", "a"], &["a2", "a"], &["b"]];
const USERS: [&str; 2] = ["ann", "bob"];
const CLASSES: [&str; 3] = ["normal", "high", "low"];
const PARTITIONS: [&str; 3] = ["p", "q", "r"];

/// A random Slurm site. A level is a QOS, an account, `ACCOUNT/USER`, `root` or a partition.
#[derive(Default)]
struct RandomSite {
    amounts: BTreeMap<(String, &'static str), u64>,
    flags: BTreeMap<&'static str, &'static str>,
    partition_qos: BTreeMap<&'static str, &'static str>,
}

struct Job {
    accounts: &'static [&'static str],
    user: &'static str,
    class: &'static str,
    partition: &'static str,
}

impl RandomSite {
    fn draw(&mut self, rng: &mut StdRng, level: &str, key: &'static str) -> String {
        if rng.random_bool(0.7) {
            return "-1".to_owned();
        }
        let amount = rng.random_range(1..4);
        self.amounts.insert((level.to_owned(), key), amount);
        amount.to_string()
    }

    fn draw_line(&mut self, rng: &mut StdRng, level: &str) -> String {
        ["MaxWall", "MaxJobs", "GrpJobs"].map(|key| format!(":{key}={}", self.draw(rng, level, key))).concat()
    }

    fn import(&mut self, rng: &mut StdRng) -> Value {
        let mut qos = "Name|Flags|MaxWall|MaxJobsPU|GrpJobs".to_owned();
        for name in CLASSES.into_iter().chain(["part"]) {
            let flag = *["", "", "OverPartQOS", "PartitionTimeLimit"].choose(rng).unwrap();
            self.flags.insert(name, flag);
            let amounts = ["MaxWall", "MaxJobs", "GrpJobs"].map(|key| self.draw(rng, name, key));
            qos += &format!("\n{name}|{flag}|{}", amounts.join("|"));
        }
        let mut conf = String::new();
        for name in PARTITIONS {
            let own = *["N/A", "part", "high"].choose(rng).unwrap();
            self.partition_qos.insert(name, own);
            conf += &format!("PartitionName={name} QOS={own} MaxTime={}\n", self.draw(rng, name, "MaxTime"));
        }
        let mut dump = format!("Cluster - c:QOS=normal,high,low{}\n", self.draw_line(rng, "root"));
        for accounts in ACCOUNTS {
            let name = accounts[0];
            let parent = accounts.get(1).unwrap_or(&"root");
            dump += &format!("Parent - {parent}\nAccount - {name}{}\nParent - {name}\n", self.draw_line(rng, name));
            for user in USERS {
                dump += &format!("User - {user}{}\n", self.draw_line(rng, &format!("{name}/{user}")));
            }
        }
        site_of(&conf, &dump, &qos).0
    }

    fn amount(&self, level: &str, key: &'static str) -> Option<u64> {
        self.amounts.get(&(level.to_owned(), key)).copied()
    }

    /// The lowest amount that binds the job, by the hierarchy on Slurm's page "Resource Limits".
    fn limit_in_slurm(&self, job: &Job, key: &'static str) -> Option<u64> {
        let mut qos = [self.partition_qos[job.partition], job.class];
        if self.flags[job.class] == "OverPartQOS" {
            qos.reverse();
        }
        let user = format!("{}/{}", job.accounts[0], job.user);
        let levels = [&[user.as_str()], job.accounts, &["root"]].concat();
        let mut amounts = levels.iter().filter_map(|level| self.amount(level, key));
        let of_association = if key == "GrpJobs" { amounts.min() } else { amounts.next() };
        let first = qos.iter().find_map(|name| self.amount(name, key)).or(of_association);
        if key == "MaxWall" && self.flags[job.class] != "PartitionTimeLimit" {
            return first.into_iter().chain(self.amount(job.partition, "MaxTime")).min();
        }
        first
    }
}

fn holds(condition: &Value, job: &Job) -> bool {
    condition.as_object().into_iter().flatten().all(|(key, names)| {
        let own = match key.as_str() {
            "tenant" => job.accounts.to_vec(),
            "user" => vec![job.user],
            "class" => vec![job.class],
            "partition" => vec![job.partition],
            _ => panic!("{key}"),
        };
        own.iter().any(|name| names == name || names.as_array().is_some_and(|list| list.contains(&json!(name))))
    })
}

/// The lowest time limit in minutes, and the lowest cap on jobs.
fn limits_in_ares(site: &Value, job: &Job) -> [Option<u64>; 2] {
    let is_exempt = |rule: &Value| !rule["unless"].is_null() && holds(&rule["unless"], job);
    let all = site["rules"].as_object().into_iter().flatten().map(|(_, rule)| rule);
    let rules: Vec<&Value> = all.filter(|rule| holds(&rule["when"], job) && !is_exempt(rule)).collect();
    let times = rules.iter().map(|rule| &rule["require"]["time-limit"]);
    let times = times.chain([&site["partitions"][job.partition]["max-limit"]]);
    let minutes = times.filter_map(Value::as_str).map(|text| text.trim_matches(['.', 'm']).parse().unwrap());
    let caps = rules.iter().flat_map(|rule| ["per-user", "per-tenant", "total"].map(|cap| rule[cap]["jobs"].as_u64()));
    [minutes.min(), caps.flatten().min()]
}

#[test]
fn every_job_gets_the_limits_that_slurms_hierarchy_gave_it() {
    for seed in 0..200 {
        let mut slurm = RandomSite::default();
        let site = slurm.import(&mut StdRng::seed_from_u64(seed));
        for (accounts, user) in ACCOUNTS.into_iter().flat_map(|accounts| USERS.map(|user| (accounts, user))) {
            for (class, partition) in CLASSES.into_iter().flat_map(|class| PARTITIONS.map(|it| (class, it))) {
                let job = Job { accounts, user, class, partition };
                let jobs = ["MaxJobs", "GrpJobs"].into_iter().filter_map(|key| slurm.limit_in_slurm(&job, key)).min();
                let expected = [slurm.limit_in_slurm(&job, "MaxWall"), jobs];
                assert_eq!(
                    limits_in_ares(&site, &job),
                    expected,
                    "seed {seed}: {accounts:?} {user} {class} {partition}"
                );
            }
        }
    }
}
