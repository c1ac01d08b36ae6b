//! Runs the commands of docs/guide/distributed-training.md with the real frameworks, on CPUs. This takes minutes, so it
//! runs only if ARES_FRAMEWORKS names a virtual environment that has them (see docs/internals/training-tests.md).
//! ARES_FRAMEWORKS_ONLY selects commands by name.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use proto::v1::{self, DesiredLease};

use crate::fake_leader::{Leader, lease, reports_for};
use crate::test_node::TestNode;
use crate::tests;

tests![ml_frameworks_discover_their_ranks];

const JOB_TIMEOUT: Duration = Duration::from_secs(300);

struct Line {
    name: &'static str,
    command: &'static str,
    nodes: u32,
    ranks: u32,
    /// `--rank-variables off`.
    bare: bool,
    /// Of all nodes, sorted.
    says: &'static [&'static str],
}

const LINES: &[Line] = &[
    Line {
        name: "PyTorch, started by Ares",
        command: "python ddp.py",
        nodes: 1,
        ranks: 2,
        bare: false,
        says: &["rank 0 of 2, 0 here: 3", "rank 1 of 2, 1 here: 3"],
    },
    Line {
        name: "torchrun",
        command: "torchrun --standalone --nproc-per-node 2 ddp.py",
        nodes: 1,
        ranks: 1,
        bare: false,
        says: &["rank 0 of 2, 0 here: 3", "rank 1 of 2, 1 here: 3"],
    },
    Line {
        name: "torchrun on two machines",
        command: "torchrun --nnodes $ARES_NODES --node-rank $NODE_RANK --nproc-per-node 1 \
                  --master-addr $MASTER_ADDR --master-port $MASTER_PORT ddp.py",
        nodes: 2,
        ranks: 1,
        bare: false,
        says: &["rank 0 of 2, 0 here: 3", "rank 1 of 2, 0 here: 3"],
    },
    Line {
        name: "torchrun on two nodes, with the defaults",
        command: "torchrun ddp.py",
        nodes: 2,
        ranks: 1,
        bare: false,
        says: &["rank 0 of 2, 0 here: 3", "rank 1 of 2, 0 here: 3"],
    },
    Line {
        name: "Lightning, started by Ares",
        command: "python lit.py",
        nodes: 1,
        ranks: 2,
        bare: false,
        says: &["rank 0 of 2", "rank 1 of 2"],
    },
    Line {
        name: "Lightning that starts its processes",
        command: "python lit.py",
        nodes: 1,
        ranks: 1,
        bare: true,
        says: &["rank 0 of 2", "rank 1 of 2"],
    },
    Line {
        name: "the same on two machines",
        command: "python lit.py",
        nodes: 2,
        ranks: 1,
        bare: true,
        says: &["rank 0 of 4", "rank 1 of 4", "rank 2 of 4", "rank 3 of 4"],
    },
    Line {
        name: "DeepSpeed, started by Ares",
        command: "python ds.py --deepspeed_config ds.json",
        nodes: 1,
        ranks: 2,
        bare: false,
        says: &["rank 0 of 2", "rank 1 of 2"],
    },
    Line {
        name: "DeepSpeed on two machines",
        command: "python ds.py --deepspeed_config ds.json",
        nodes: 2,
        ranks: 1,
        bare: false,
        says: &["rank 0 of 2", "rank 1 of 2"],
    },
    // The launcher counts the devices of a node without GPUs by LOCAL_SIZE (deepspeed/accelerator/cpu_accelerator.py, device_count).
    Line {
        name: "deepspeed, the launcher",
        command: "LOCAL_SIZE=8 deepspeed --master_port $MASTER_PORT ds.py --deepspeed_config ds.json",
        nodes: 1,
        ranks: 1,
        bare: false,
        says: &["rank 0 of 2", "rank 1 of 2"],
    },
    Line {
        name: "accelerate, started by Ares",
        command: "python acc.py",
        nodes: 1,
        ranks: 2,
        bare: false,
        says: &["rank 0 of 2", "rank 1 of 2"],
    },
    Line {
        name: "accelerate launch on two machines",
        command: "accelerate launch --multi_gpu --num_machines $ARES_NODES --machine_rank $NODE_RANK --num_processes $ARES_GPUS \
                  --main_process_ip $MASTER_ADDR --main_process_port $MASTER_PORT acc.py",
        nodes: 2,
        ranks: 1,
        bare: false,
        says: &["rank 0 of 4", "rank 1 of 4", "rank 2 of 4", "rank 3 of 4"],
    },
    Line {
        name: "JAX",
        command: "XLA_FLAGS=--xla_force_host_platform_device_count=2 python jx.py",
        nodes: 1,
        ranks: 1,
        bare: false,
        says: &["rank 0 of 1: 2 devices"],
    },
    Line {
        name: "JAX on two machines",
        command: "XLA_FLAGS=--xla_force_host_platform_device_count=2 python jx.py",
        nodes: 2,
        ranks: 1,
        bare: false,
        says: &["rank 0 of 2: 4 devices", "rank 1 of 2: 4 devices"],
    },
    Line {
        name: "JAX, a process for each GPU",
        command: "python jx.py",
        nodes: 1,
        ranks: 2,
        bare: false,
        says: &["rank 0 of 2: 2 devices", "rank 1 of 2: 2 devices"],
    },
    Line {
        name: "MPI",
        command: "mpirun -n 2 python mpi.py",
        nodes: 1,
        ranks: 1,
        bare: true,
        says: &["rank 0 of 2: 3", "rank 1 of 2: 3"],
    },
    Line {
        name: "Ray",
        command: "python ray_job.py",
        nodes: 1,
        ranks: 1,
        bare: true,
        says: &["rank 0 sees 5", "rank 1 sees 2"],
    },
    Line {
        name: "Ray on two machines",
        command: "unshare -n sh ray_hosts.sh",
        nodes: 1,
        ranks: 1,
        bare: true,
        says: &["rank 0 of 2: 4 GPUs"],
    },
];

async fn ml_frameworks_discover_their_ranks() {
    let Some(venv) = std::env::var_os("ARES_FRAMEWORKS").map(PathBuf::from) else {
        eprintln!(
            "SKIPPED: ml_frameworks_discover_their_ranks: ARES_FRAMEWORKS names no environment with the frameworks"
        );
        return;
    };
    let leader = Leader::start().await;
    let only = std::env::var("ARES_FRAMEWORKS_ONLY").unwrap_or_default();
    let mut sites = ["a", "b"].map(|name| TestNode::with(name, &["root", "gpus=sim:hgx-h100"]));
    let mut gpus = Vec::new();
    for (site, count) in sites.iter_mut().zip(1..) {
        site.start(&leader.addr);
        let machine = leader.registered(count).await.machine.unwrap();
        gpus.push([5, 2].map(|slot: usize| machine.gpus[slot].uuid.clone()).to_vec());
    }
    for (token, line) in (261..).zip(LINES).filter(|(_, line)| line.name.contains(&only)) {
        let began = Instant::now();
        let rank_lines = run(&leader, &sites, &gpus, &venv, token, line).await;
        println!("    {}: {} s", line.name, began.elapsed().as_secs());
        assert_eq!(rank_lines, line.says, "{}", line.name);
    }
}

/// Two GPUs of each node, by number, are the job's.
async fn run(
    leader: &Leader,
    sites: &[TestNode],
    gpus: &[Vec<String>],
    venv: &Path,
    token: u64,
    line: &Line,
) -> Vec<String> {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/frameworks");
    let env = [
        ("VIRTUAL_ENV".to_owned(), venv.display().to_string()),
        ("ARES_PATH_PREPEND".to_owned(), venv.join("bin").display().to_string()),
        ("GLOO_SOCKET_IFNAME".to_owned(), "lo".to_owned()),
        ("OMP_NUM_THREADS".to_owned(), "1".to_owned()),
        // Otherwise Ray reports to its makers.
        ("RAY_USAGE_STATS_ENABLED".to_owned(), "0".to_owned()),
    ];
    leader.set_body(v1::JobBody {
        job_id: token,
        argv: ["sh", "-c", line.command].map(str::to_owned).to_vec(),
        env: env.into(),
        cwd: scripts.display().to_string(),
        no_rank_variables: line.bare,
        gpu_indexes: true,
        ..Default::default()
    });
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    for ((site, node_rank), gpus) in sites.iter().zip(0..line.nodes).zip(gpus) {
        let part = DesiredLease {
            ranks: line.ranks,
            first_rank: node_rank * line.ranks,
            world_size: line.nodes * line.ranks,
            nodes: line.nodes,
            node_rank,
            ttl_ms: 600_000,
            master_addr: "127.0.0.1".into(),
            master_port: u32::from(port),
            go: line.nodes == 1,
            gpu_uuids: gpus.clone(),
            gpus_per_rank: 2 / line.ranks,
            ..lease(token)
        };
        leader.grant(&site.name, part, &[]);
    }
    if line.nodes > 1 {
        open_barrier(leader, &sites[..line.nodes as usize], token).await;
    }
    let mut rank_lines = Vec::new();
    let began = Instant::now();
    for (site, node_rank) in sites.iter().zip(0..line.nodes) {
        for rank in node_rank * line.ranks..(node_rank + 1) * line.ranks {
            while !site.rank_dir(token, rank).join("exit").exists() {
                assert!(began.elapsed() < JOB_TIMEOUT, "{}: {}", line.name, site.log(token, rank));
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            let log = site.log(token, rank);
            let exit = std::fs::read_to_string(site.rank_dir(token, rank).join("exit")).unwrap();
            assert!(exit.contains("\"code\":0"), "{}: {exit}\n{log}", line.name);
            rank_lines.extend(log.lines().filter(|line| line.starts_with("rank ")).map(str::to_owned));
        }
    }
    rank_lines.sort_unstable();
    rank_lines
}

/// Lets a gang start on the port that rank 0's agent has reserved.
async fn open_barrier(leader: &Leader, sites: &[TestNode], token: u64) {
    let reserved = leader.until("a reserved port", |state| {
        reports_for(state, token).find_map(|what| match what {
            v1::report_item::What::Prepared(prepared) if prepared.port != 0 => Some(prepared.port),
            _ => None,
        })
    });
    let port = reserved.await;
    for site in sites {
        leader.change(&site.name, |leases| {
            for lease in leases.iter_mut().filter(|lease| lease.token == token) {
                lease.go = true;
                lease.master_port = port;
            }
        });
    }
}
