//! The verdicts on the settings that have no translation.

use super::limits::Limit;
use super::record::{Kind, Record, Setting, Verdict};

struct Rule {
    /// Separated by spaces. `grptres` covers each of its resources.
    keys: &'static str,
    verdict: Verdict,
    note: &'static str,
    /// Values with which a lost setting is off, or asks for what Ares does anyway.
    harmless: &'static [&'static str],
}

const fn irrelevant(keys: &'static str, note: &'static str) -> Rule {
    Rule { keys, verdict: Verdict::Irrelevant, note, harmless: &[] }
}

const fn lost(keys: &'static str, harmless: &'static [&'static str], note: &'static str) -> Rule {
    Rule { keys, verdict: Verdict::Lost, note, harmless }
}

const OFF: &[&str] = &["0", "no", "false", "off", "none", "unlimited", "infinite", "-1"];
/// Where 0 is a limit.
const NO_LIMIT: &[&str] = &["unlimited", "infinite", "-1"];
const HARMLESS: &str = "They are off, or ask for what Ares does anyway.";
const UNUSED: &str = "They have no effect here, or another line overrides them.";
const EXACT_MEMORY: &str = "A job's memory limit is exactly its --mem, without swap.";
const DISCOVERED: &str = "The agent discovers the hardware.";
const DESCRIPTIVE: &str = "They only describe an object.";
const DRAIN: &str = "A node takes jobs as soon as its agent joins. Use `ares node drain`.";
const PER_NODE: &str = "A rule bounds a whole job, or its share per GPU. Set cores, mem, cores-per-gpu or mem-per-gpu \
    in its require.";
pub(super) const DEFAULT_MEMORY_NOTE: &str = "A job that requests no memory reserves its GPUs' share of the node's, or \
    down to half on a busy node. Without GPUs it reserves 1 GiB per process. For a fixed amount, set mem, mem-per-gpu \
    or mem-per-core in a rule's default.";
pub(super) const NO_X11: &str = "There is no X11 forwarding. Reach a notebook or a VNC server with `ares forward`.";
pub(super) const CONFINED_NOTE: &str =
    "An agent that runs as root confines every job to its cores and GPUs, and kills one that exceeds its --mem.";

const CLUSTER: &[Rule] = &[
    irrelevant("PriorityType MaxArraySize KillWait PreemptExemptTime Licenses AccountingStorageEnforce", UNUSED),
    irrelevant(
        "ClusterName SlurmctldHost SlurmctldAddr ControlMachine ControlAddr BackupController BackupAddr SlurmUser \
         SlurmdUser SlurmctldPort SlurmdPort SrunPortRange SchedulerPort SlurmctldPidFile SlurmdPidFile \
         SlurmdSpoolDir StateSaveLocation PluginDir SlurmctldParameters SlurmdParameters SlurmctldPlugstack \
         CommunicationParameters TreeWidth RoutePlugin ReconfigFlags MaxNodeCount DataParserParameters \
         SlurmctldTimeout MessageTimeout TCPTimeout BatchStartTimeout EioTimeout EpilogMsgTime GetEnvTimeout \
         CompleteWait KeepAliveTime GroupUpdateForce GroupUpdateTime CacheGroups InactiveLimit MinJobAge FirstJobId \
         MaxJobId MaxJobCount MaxStepCount MaxTasksPerNode MaxBatchRequeue ReturnToService UnkillableStepTimeout \
         SlurmctldHttpAuthParameters SlurmdHttpAuthParameters HttpParserType UrlParserType",
        "They configure Slurm's daemons, which `ares setup` replaces.",
    ),
    irrelevant(
        "AuthType AuthInfo AuthAltTypes AuthAltParameters CredType CryptoType JobCredentialPrivateKey \
         JobCredentialPublicCertificate HashPlugin TLSType TLSParameters CertmgrType CertmgrParameters CertgenType \
         CertgenParameters",
        "A secure cluster has its own certificates and tokens.",
    ),
    irrelevant(
        "SlurmctldDebug SlurmdDebug SlurmctldLogFile SlurmdLogFile SlurmctldSyslogDebug SlurmdSyslogDebug \
         SlurmSchedLogFile SlurmSchedLogLevel DebugFlags LogTimeFormat",
        "The daemons log to the journal.",
    ),
    irrelevant(
        "AccountingStorageType AccountingStorageHost AccountingStorageBackupHost AccountingStorageExternalHost \
         AccountingStoragePort AccountingStorageUser AccountingStoragePass AccountingStorageLoc \
         AccountingStorageParameters AccountingStorageTRES AccountingStoreFlags AccountingStoreJobComment \
         DefaultStorageType DefaultStorageHost DefaultStoragePort DefaultStorageUser DefaultStoragePass \
         DefaultStorageLoc MaxDBDMsgs JobAcctGatherType JobAcctGatherFrequency JobAcctGatherParams \
         AcctGatherNodeFreq JobCompHost JobCompLoc JobCompParams JobCompPass JobCompPort JobCompUser",
        "The cluster keeps its own records: see `ares history` and `ares report usage`.",
    ),
    irrelevant(
        "ProctrackType TaskPlugin TaskPluginParam LaunchType LaunchParameters PrologFlags MemLimitEnforce \
         CoreSpecPlugin AllowSpecResourcesUsage PrEpPlugins PrEpParameters BcastExclude BcastParameters TmpFS \
         MpiParams InteractiveStepOptions",
        "The agent starts and confines jobs itself.",
    ),
    irrelevant(
        "SelectTypeParameters SchedulerParameters SchedulerRootFilter FastSchedule PriorityCalcPeriod \
         EnforcePartLimits DependencyParameters PreemptParameters",
        "They tune Slurm's scheduler.",
    ),
    irrelevant("GresTypes", DISCOVERED),
    irrelevant(
        "SuspendTime SuspendRate SuspendTimeout SuspendExcNodes SuspendExcParts SuspendExcStates ResumeRate \
         ResumeTimeout HealthCheckInterval HealthCheckNodeState PrologEpilogTimeout PrologTimeout EpilogTimeout \
         MCSParameters TopologyParam SwitchParameters PowerParameters ExtSensorsFreq JobCheckpointDir \
         PrioritySiteFactorParameters SchedulerTimeSlice CliFilterParameters MetricsParameters",
        "They tune a program or plugin, which is listed as lost if it is in use.",
    ),
    lost(
        "SchedulerType",
        &["sched/backfill"],
        "Ares always backfills. For a strict order, set order in [policy] to fifo.",
    ),
    lost(
        "SelectType",
        &["select/cons_tres", "select/cons_res"],
        "Jobs share nodes. For whole nodes, set SBATCH_EXCLUSIVE=exclusive on the login nodes.",
    ),
    lost(
        "PriorityWeightAge PriorityWeightAssoc PriorityWeightFairshare PriorityWeightJobSize PriorityWeightPartition \
         PriorityWeightQOS PriorityWeightTRES PriorityFavorSmall PriorityFlags PriorityParameters PriorityMaxAge \
         PrioritySiteFactorPlugin FairShareDampeningFactor",
        OFF,
        "There are no weighted factors. Tenants go by fair share, and their jobs by priority and then by waiting time. \
         See weight of a tenant, across-tenants of a class, and aged-after in [policy].",
    ),
    lost("PriorityDecayHalfLife", &["7-0", "7-00", "7-00:00:00"], "Past usage always has a half-life of seven days."),
    lost("PriorityUsageResetPeriod", &["none", "monthly"], "Usage decays instead, and budgets renew each month."),
    lost("PreemptType", OFF, "Jobs preempt by priority class: see preempts and preemptible in [priorities]."),
    lost(
        "Prolog Epilog HealthCheckProgram",
        &[],
        "Programs in /etc/ares/check.d/before.d and after.d run before and after each job, for at most 20 s.",
    ),
    lost(
        "TaskProlog TaskEpilog SrunProlog SrunEpilog",
        OFF,
        "No program runs around each task. Set variables under [env] in /etc/ares/slurm.toml.",
    ),
    lost(
        "PrologSlurmctld EpilogSlurmctld ResvProlog ResvEpilog SlurmctldPrimaryOnProg SlurmctldPrimaryOffProg \
         UnkillableStepProgram JobCompType",
        OFF,
        "Replicas run no hooks and write no job log. Use `ares history export`, or the alerts.",
    ),
    lost(
        "JobSubmitPlugins CliFilterPlugins PlugStackConfig",
        OFF,
        "There are no plugins. Use [rules], [defaults], and ignore-options in /etc/ares/slurm.toml. \
         The container options of Pyxis are built in.",
    ),
    lost("MailProg MailDomain", &[], "Set mail-program in /etc/ares/server.toml on every replica."),
    lost("MpiDefault", OFF, "Pass --mpi to srun, or set SLURM_MPI_TYPE."),
    lost("SlurmdTimeout", &["300"], "A silent node's jobs restart when their lease expires: see lease in [policy]."),
    lost("TopologyPlugin", &["topology/default", "topology/flat"], "Give nodes the labels block, rack and switch."),
    lost(
        "SuspendProgram ResumeProgram ResumeFailProgram RebootProgram PowerPlugin NodeFeaturesPlugins CpuFreqDef \
         CpuFreqGovernors GpuFreqDef",
        OFF,
        "Ares does not power, reboot or tune nodes. Drain them with `ares node drain`, and use your own tools.",
    ),
    lost(
        "AcctGatherEnergyType AcctGatherInterconnectType AcctGatherInfinibandType AcctGatherFilesystemType \
         AcctGatherProfileType ExtSensorsType MetricsType",
        OFF,
        "Collect these measurements with Prometheus, beside the metrics of Ares.",
    ),
    lost("PrivateData", OFF, "All users see the queue and usage. A secure cluster hides commands and output."),
    lost("MCSPlugin", OFF, "To keep groups on separate nodes, give each a partition with tenants."),
    lost("JobContainerType NamespaceType", OFF, "In a secure cluster, each job has its own /tmp and /dev/shm."),
    lost("SwitchType BurstBufferType", OFF, "There is no such plugin. Set a node's variables with env in agent.toml."),
    lost("CheckpointType", OFF, "Jobs save their own checkpoints: see checkpoint-signal in [defaults]."),
    lost("JobRequeue", &["1"], "Preempted jobs, and those that lose a node, restart. Set SBATCH_NO_REQUEUE=1."),
    lost("RequeueExit", &[], "Set requeue-exit in /etc/ares/slurm.toml."),
    lost("RequeueExitHold", &[], "The script can run scontrol requeuehold $SLURM_JOB_ID."),
    lost("JobFileAppend", &["0"], "Pass --open-mode=append, or set SBATCH_OPEN_MODE."),
    lost("KillOnBadExit WaitTime", OFF, "Pass --kill-on-bad-exit or --wait to srun."),
    lost(
        "PropagateResourceLimits PropagateResourceLimitsExcept PropagatePrioProcess UsePAM VSizeFactor",
        OFF,
        "Jobs get the resource limits of the agent's systemd unit, or the submitter's with sbatch --propagate.",
    ),
    lost("ResvOverRun", OFF, "Jobs are not ended with their reservation. Give them a time limit."),
    lost("TrackWCKey", OFF, "There are no WCKeys. Use subtenants, or the labels of jobs."),
    lost("FederationParameters", &[], "Clusters lend each other jobs with `ares clusters`."),
    lost("ScronParameters", &[], "There is no scrontab. Call sbatch from cron."),
    lost("SallocDefaultCommand", &[], "Set interactive-step in /etc/ares/slurm.toml for a shell on the first node."),
    lost("X11Parameters", &[], NO_X11),
];

/// Set for the cluster, or for a partition.
const CLUSTER_OR_PARTITION: &[Rule] = &[
    irrelevant("DefCpuPerGPU DefMemPerCPU DefMemPerGPU DefMemPerNode", UNUSED),
    lost("MaxMemPerCPU MaxMemPerNode MaxCPUsPerNode MaxCPUsPerSocket", OFF, PER_NODE),
    lost("OverTimeLimit", &["0"], "A job is stopped at its time limit. Use kill-grace in [defaults]."),
    irrelevant("DisableRootJobs", "Root's jobs run only on agents with allow-root-jobs."),
];

/// Set for the cluster, a partition or a QOS.
const PREEMPTION: &[Rule] = &[
    lost(
        "PreemptMode",
        &["off", "requeue", "cluster"],
        "A preempted job is requeued, never suspended. It ends instead if it has --no-requeue.",
    ),
    lost("GraceTime", &["0", "00:00:00"], "A preempted job has its own grace period: see kill-grace in [defaults]."),
];

const NODE: &[Rule] = &[
    irrelevant("NodeName Features", UNUSED),
    irrelevant(
        "CPUs Procs Boards Sockets SocketsPerBoard CoresPerSocket ThreadsPerCore RealMemory TmpDisk Gres",
        DISCOVERED,
    ),
    irrelevant("NodeAddr BcastAddr Port", "The agent reports its address. To choose one, set advertise in agent.toml."),
    irrelevant("Reason Comment Extra", DESCRIPTIVE),
    lost("NodeHostname", &[], "A node is named after its host. To keep Slurm's name, set name in agent.toml."),
    lost("State", &["unknown", "idle", "up"], DRAIN),
    lost("Weight", &["1"], "Ares chooses nodes by fit and topology. Keep jobs off a node with a partition."),
    lost(
        "CoreSpecCount CpuSpecList",
        OFF,
        "A node offers all CPUs that its agent may run on. To keep some back, set CPUAffinity= in the agent's unit.",
    ),
    lost(
        "MemSpecLimit",
        OFF,
        "A node keeps back 1/32 of its memory, and at most 8 GiB. To keep more, set MemoryMax= in the agent's unit.",
    ),
    lost("RestrictedCoresPerGPU", OFF, "To keep cores for GPU jobs, set cpu-job-share in [policy]."),
    lost("CpuBind", OFF, "Jobs are pinned to their cores, and tasks are not pinned within them."),
    lost("Topology", &[], "Give nodes the labels block, rack and switch."),
];

const PARTITION: &[Rule] = &[
    irrelevant("PartitionName Nodes Default MaxTime DefaultTime MaxNodes MinNodes AllowAccounts DenyAccounts", UNUSED),
    irrelevant("SelectTypeParameters LLN CpuBind Topology", "They tune Slurm's scheduler."),
    lost(
        "AllowGroups AllocNodes RootOnly ReqResv",
        &["all", "no"],
        "This restriction is gone. Put the users who may use the partition in a tenant, and list it in the partition's \
         tenants.",
    ),
    lost("AllowQos DenyQos", &["all"], "The partition admits every class. Import the QOS with --qos."),
    lost("QOS", &["n/a"], "The limits of this QOS are missing. Import them with --qos."),
    lost(
        "Priority PriorityTier PriorityJobFactor",
        &["1"],
        "Only classes have a priority, and a job has one. Give the partition's jobs a class with across-tenants, by a \
         rule's default, or give the partition owners.",
    ),
    lost("State Alternate", &["up"], "A partition is always up. Delete it from this file, or drain its nodes."),
    lost("Hidden", OFF, "All users see every partition. Its tenants decide who can use it."),
    lost(
        "OverSubscribe Shared ExclusiveUser ExclusiveTopo Exclusive",
        OFF,
        "Jobs share nodes, but never cores. They can request whole nodes with --exclusive, or a part of a GPU.",
    ),
    lost("TRESBillingWeights", &[], "Fair share counts a tenant's dominant resource, and a budget counts GPU hours."),
    lost("SuspendTime SuspendTimeout ResumeTimeout PowerDownOnIdle", OFF, "Ares does not power nodes off or on."),
];

const GRES: &[Rule] = &[irrelevant(
    "NodeName Name Type File Files MultipleFiles Count Cores CPUs Links Flags AutoDetect",
    "The agent discovers GPUs and their links. Other devices are imported from the nodes' Gres.",
)];

const CGROUP: &[Rule] = &[
    irrelevant("ConstrainCores ConstrainDevices ConstrainRAMSpace", UNUSED),
    irrelevant(
        "CgroupAutomount CgroupMountpoint CgroupPlugin CgroupReleaseAgentDir CgroupSlice IgnoreSystemd \
         IgnoreSystemdOnFailure EnableControllers EnableExtraControllers SystemdTimeout SignalChildrenProcesses \
         TaskAffinity AllowedDevicesFile MinRAMSpace MinKmemSpace",
        "The agent starts and confines jobs itself.",
    ),
    lost("AllowedRAMSpace MaxRAMPercent MaxSwapPercent MaxKmemPercent", &["100"], EXACT_MEMORY),
    lost("AllowedSwapSpace MemorySwappiness ConstrainKmemSpace AllowedKmemSpace", OFF, EXACT_MEMORY),
    lost("ConstrainSwapSpace", &["yes"], EXACT_MEMORY),
];

const ACCOUNT: &[Rule] = &[irrelevant("Name Fairshare", UNUSED)];

const USER: &[Rule] = &[
    irrelevant("Coordinator", UNUSED),
    lost("AdminLevel", &["none", "not set"], "Give the user a role in [roles]."),
    lost(
        "Fairshare",
        &["1", "parent", "2147483647"],
        "The users of a tenant have equal shares. For another weight, give the user a subtenant.",
    ),
    lost(
        "Partition",
        &[],
        "The user can use all of the tenant's partitions. Require a partition in a rule on the user.",
    ),
    lost("DefaultWCKey WCKeys", &[], "There are no WCKeys. Use subtenants, or the labels of jobs."),
];

const QOS: &[Rule] = &[
    irrelevant("Priority Preempt ID", UNUSED),
    lost("PreemptExemptTime", &["00:00:00", "0", "-1"], "Set min-run in [policy], for all classes."),
    irrelevant("Flags", UNUSED),
    lost(
        "UsageFactor",
        &["1", "1.0", "1.00", "1.000000"],
        "Usage counts the same in every class. Use tenants' weights.",
    ),
    lost("UsageThres UsageThreshold", &["-1"], "A class is open whatever a user's share. Cap its use with a rule."),
    lost("LimitFactor", &["-1"], "Limits are not scaled by class. Give the class a rule with its own limits."),
];

/// Set for an account, a user or a QOS.
const ACCOUNTING: &[Rule] = &[
    irrelevant("Description Organization Classification Comment", DESCRIPTIVE),
    irrelevant("QOS", UNUSED),
    lost("DefaultQOS", &["normal"], "Set default-priority-class of the tenant."),
    lost("Priority", OFF, "Set default-priority-class or weight of the tenant."),
    lost(
        "GrpTRES GrpNodes MaxTRESPA MaxTRESPU",
        NO_LIMIT,
        "A cap counts only GPUs, cores, memory and jobs. Cap one of those in a rule.",
    ),
    lost("MaxTRES MinTRES", NO_LIMIT, "A rule bounds only a job's GPUs, cores, memory, nodes and time."),
    lost("MaxTRESPerNode", NO_LIMIT, PER_NODE),
    lost(
        "GrpTRESMins GrpTRESRunMins GrpWall GrpCPUMins GrpCPURunMins MaxTRESMins MaxTRESRunMins \
         MaxTRESRunMinsPA MaxTRESRunMinsPU MaxTRESRunMinsPerAccount MaxTRESRunMinsPerUser MaxCPUMins MaxCPUMinsPerJob",
        NO_LIMIT,
        "Only GPU hours can be limited: a tenant's per month with its budget, and a job's with gpu-time in a rule.",
    ),
    lost(
        "GrpJobsAccrue MaxJobsAccrue MaxJobsAccruePA MaxJobsAccruePU MaxJobsAccruePerAccount MaxJobsAccruePerUser \
         MinPrioThreshold MinPrioThresh",
        NO_LIMIT,
        "All pending jobs age. Limit their number with pending in a rule.",
    ),
];

const DOWN_NODES: &[Rule] = &[lost("DownNodes", &[], DRAIN), irrelevant("State Reason", DESCRIPTIVE)];

const FRONTEND: &[Rule] = &[lost(
    "FrontendName FrontendAddr AllowGroups AllowUsers DenyGroups DenyUsers Port Reason State",
    &[],
    "There are no front ends. Run an agent on every node.",
)];

fn find_rule(kind: Kind, setting: &Setting) -> Option<&'static Rule> {
    let tables: &[&'static [Rule]] = match kind {
        Kind::Cluster => &[CLUSTER, CLUSTER_OR_PARTITION, PREEMPTION],
        Kind::Node => &[NODE],
        Kind::NodeSet | Kind::Implied => &[],
        Kind::DownNodes => &[DOWN_NODES],
        Kind::Frontend => &[FRONTEND],
        Kind::Partition => &[PARTITION, CLUSTER_OR_PARTITION, PREEMPTION],
        Kind::Gres => &[GRES],
        Kind::Cgroup => &[CGROUP],
        Kind::Account => &[ACCOUNT, ACCOUNTING],
        Kind::User => &[USER, ACCOUNTING],
        Kind::Qos => &[QOS, PREEMPTION, ACCOUNTING],
    };
    let key = setting.id.split('/').next().unwrap_or_default();
    tables.iter().copied().flatten().find(|rule| rule.keys.split(' ').any(|own| own.eq_ignore_ascii_case(key)))
}

pub(super) fn knows_cluster_setting(record: &Record) -> bool {
    record.kind == Kind::Cluster && find_rule(Kind::Cluster, record.head()).is_some()
}

/// Gives a verdict to each setting that has none yet.
pub(super) fn judge_remaining(record: &Record) {
    for setting in record.settings.iter().filter(|setting| setting.findings().is_empty()) {
        // A limit that became no rule binds no job.
        if [Kind::Account, Kind::User, Kind::Qos].contains(&record.kind) && Limit::of(setting).is_some() {
            setting.irrelevant(UNUSED);
            continue;
        }
        match find_rule(record.kind, setting) {
            None => setting.note(Verdict::Unknown, "Check their spelling, and whether they are on the right line."),
            Some(rule) if rule.verdict == Verdict::Lost && is_harmless(rule, setting) => setting.irrelevant(HARMLESS),
            Some(rule) => setting.note(rule.verdict, rule.note),
        }
    }
}

/// A plugin such as `switch/none` does nothing.
fn is_harmless(rule: &Rule, setting: &Setting) -> bool {
    let value = setting.value.to_ascii_lowercase();
    let is_null_plugin = value.ends_with("/none") && !value.starts_with('/');
    value.is_empty() || is_null_plugin || rule.harmless.iter().any(|it| it.eq_ignore_ascii_case(setting.amount()))
}
