//! Default accounts, limits per user and restricted partitions, through Slurm's commands and the native ones.

use super::{Site, read};
use crate::harness::{Cluster, USER};

#[test]
fn a_job_without_an_account_gets_its_users_default_and_its_limits() {
    let site = Site::new();
    let rules = ["--default-for", USER, "--limit-gpus-per-user", "2", "--limit-jobs-per-user", "5"];
    site.cluster.ares(&[&["tenant", "create", "lab", "--limit-gpus", "8"][..], &rules].concat()).ok();
    site.cluster.ares(&["tenant", "create", "closed", "--members", "ann"]).ok();

    let (native, finish) = site.cluster.submit_gated(&["--gpus", "2"], "true");
    assert_eq!(site.cluster.job(&native).spec.unwrap().tenant, "lab");
    let batch = site.batch(&["--gpus=1", "--output=account", "--wrap=echo $SLURM_JOB_ACCOUNT"]);
    site.cluster.until_reason(&batch, "QUOTA");
    let named = site.cluster.submit(&["--tenant", "default", "--gpus", "1"], "true");
    site.cluster.until_state(&named, "SUCCEEDED");
    finish();
    site.cluster.until_state(&batch, "SUCCEEDED");
    assert_eq!(read(&site.here, "account"), "lab\n");

    let format = "format=Account,DefaultAccount,GrpTRES,MaxJobs,MaxTRESPU";
    let associations = site.out(&["sacctmgr", "-nP", "show", "assoc", &format!("user={USER}"), format]);
    assert_eq!(associations, "default|lab|||\nlab|lab|gres/gpu=8|5|gres/gpu=2");
    let of_user = site.out(&["sacctmgr", "-nPs", "show", "user", USER]);
    assert_eq!(of_user.lines().filter_map(|row| row.split('|').nth(4)).collect::<Vec<_>>(), ["default", "lab"]);
    assert_eq!(site.out(&["sshare", "-nPU", "-o", "Account,User"]), format!("default|{USER}\nlab|{USER}"));
}

#[test]
fn a_partitions_time_limit_is_shortened_to_that_of_the_account() {
    let site = Site::on(Cluster::start());
    site.cluster.ares(&["tenant", "set", "default", "--max-limit", "2d"]).ok();
    site.cluster.ares(&["partition", "set", "long", "--max-limit", "7d", "--default"]).ok();
    let job = site.batch(&["--hold", "--wrap=true"]);
    assert_eq!(site.recorded(&job, "Timelimit"), "2-00:00:00");
    site.run(&["sbatch", "--time=3-0", "--wrap=true"]).code(1);
}

#[test]
fn no_command_reaches_the_nodes_of_another_tenants_partition() {
    let mut cluster = Cluster::start();
    cluster.agent("owned", &["--label", "owner=vision"]);
    cluster.until_ready(1);
    cluster.ares(&["tenant", "create", "vision"]).ok();
    cluster.ares(&["partition", "set", "all", "--default"]).ok();
    cluster.ares(&["partition", "set", "vision", "--constraint", "owner=vision", "--tenants", "vision"]).ok();
    let site = Site::on(cluster);
    site.run(&["scontrol", "show", "partition", "vision"]).ok().shows(&["AllowAccounts=vision"]);

    site.run(&["sbatch", "-p", "vision", "--wrap=true"]).code(1);
    let native = site
        .cluster
        .ares(&["submit", "--nodelist", "owned", "--wait-for-nodes", "--", "true"])
        .ok()
        .out
        .trim()
        .to_owned();
    site.cluster.until_reason(&native, "CONSTRAINT");
    let unnamed = site.run(&["sbatch", "--test-only", "--wrap=true"]);
    assert_eq!(unnamed.code, 1, "{unnamed:?}");
    let allowed = site.batch(&["-A", "vision", "-p", "vision", "--wrap=true"]);
    site.cluster.until_state(&allowed, "SUCCEEDED");
    assert_eq!(site.cluster.job(&native).state, "PENDING");

    site.cluster.ares(&["partition", "set", "vision", "--tenants", "*"]).ok();
    site.cluster.until_state(&native, "SUCCEEDED");
}
