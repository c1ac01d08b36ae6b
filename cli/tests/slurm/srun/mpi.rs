//! `srun --mpi` with real MPI libraries, over two nodes.

use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;

use super::containers::{batch, build_image, can_run_containers, shell};
use crate::harness::{run, skipped};
use crate::jobs::process_environment::succeeds;
use crate::slurm::commands::{Site, read};

/// Both nodes are one host, which would mislead the shared memory transports.
const TRANSPORTS: &str = "export OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,tcp OMPI_MCA_btl_tcp_if_include=lo \
                          OMPI_MCA_mpi_yield_when_idle=1 UCX_TLS=self,tcp UCX_NET_DEVICES=lo";

#[test]
fn mpi_ranks_on_several_nodes_share_one_communicator() {
    let site = Site::new();
    fs::write(site.here.join("allreduce.c"), include_str!("allreduce.c")).expect("a file");
    site.run(&["srun", "--mpi=cray", "true"]).code(1).says(&["none, pmi2 or pmix"]);
    let output = batch(&site, "ARES_PMIX_LIBRARY=/absent srun --mpi=pmix sh -c 'echo ${OMPI_MCA_pml:+ran}'");
    assert_eq!(["ran\n", "running without PMIx"].map(|text| output.matches(text).count()), [4, 1], "{output}");
    pmi2_exchange(&site);
    if compile(&site, "mpich") {
        let srun = format!("--wrap={TRANSPORTS}; SLURM_MPI_TYPE=pmi2 srun ./mpich");
        let job = site.batch(&["-N2", "--ntasks-per-node=2", "-o", "sums", &srun]);
        site.until_written("sums", "sum 10 local 2", 4);
        // Over TCP, MPICH 4.0 sometimes hangs in MPI_Finalize, under its own launcher too.
        site.out(&["scancel", &job]);
        failures_end_the_step(&site, "pmi2", "./mpich");
    }
    if compile(&site, "openmpi") {
        // Ranks fetch each other's addresses on demand, instead of in a fence.
        let on_demand = "OMPI_MCA_pmix_base_async_modex=1 OMPI_MCA_pmix_base_collect_data=0 srun --mpi=pmix";
        all_reduce(&site, on_demand, "./openmpi");
        failures_end_the_step(&site, "pmix", "./openmpi");
        other_users_are_disconnected(&site);
        if can_run_containers() {
            build_image(&site);
            let container = "--container-image=./image.sqsh --container-mounts=/usr:/usr:ro,/lib,/etc,.:/project";
            all_reduce(&site, &format!("srun --mpi=pmix --container-remap-root {container}"), "/project/openmpi");
        }
    }
}

/// Debian's MPICH speaks PMI-1.
fn pmi2_exchange(site: &Site) {
    if !succeeds("echo '#include <slurm/pmi2.h>' | cc -E -") {
        return skipped("PMI-2: needs Slurm's libpmi2 and its header");
    }
    fs::write(site.here.join("pmi2.c"), include_str!("pmi2.c")).expect("a file");
    shell(site, "cc -o pmi2 pmi2.c -lpmi2");
    assert_eq!(batch(site, "srun --mpi=pmi2 ./pmi2 | sort"), "0 c 2 k1\n1 d;;3 k1\n2 a;0 k3\n3 b=1 k3\n");
}

fn compile(site: &Site, library: &str) -> bool {
    if !succeeds(&format!("mpicc.{library} -E -include mpi.h -xc /dev/null")) {
        skipped(&format!("srun --mpi: needs mpicc.{library} and its headers"));
        return false;
    }
    shell(site, &format!("mpicc.{library} -o {library} allreduce.c"));
    true
}

fn all_reduce(site: &Site, srun: &str, program: &str) {
    let output = batch(site, &format!("{TRANSPORTS}\n{srun} --ntasks-per-node=2 {program}"));
    assert_eq!(output.matches("sum 10 local 2").count(), 4, "{output}");
}

fn failures_end_the_step(site: &Site, mpi: &str, program: &str) {
    let script = format!(
        "{TRANSPORTS}\nsrun --ntasks-per-node=1 --mpi={mpi} {program} abort || echo code $?\n\
         srun --ntasks-per-node=1 --mpi={mpi} sh -c '[ $SLURM_PROCID = 1 ] || {program}' || echo code $?"
    );
    let output = batch(site, &script);
    for text in ["task 1 called MPI_Abort\ncode 7", "task 1 exited before MPI_Init", "code 1\n"] {
        assert!(output.contains(text), "{output}");
    }
}

/// OpenPMIx itself would wait for this client's handshake.
fn other_users_are_disconnected(site: &Site) {
    if !rustix::process::geteuid().is_root() {
        return skipped("PMIx and another user: needs root");
    }
    let job = site.batch(&["-o", "port", "--wrap=srun --mpi=pmix sh -c 'echo ${PMIX_SERVER_URI2##*:}; sleep 600'"]);
    site.until_written("port", "\n", 1);
    let port: u16 = read(&site.here, "port").trim().parse().expect("the server's port");
    let mut client = Command::new("/bin/bash");
    client.args(["-c", &format!("timeout 60 cat </dev/tcp/127.0.0.1/{port}")]).current_dir("/").uid(54_321);
    run(client).ok();
    site.out(&["scancel", &job]);
}
