//! Steps in containers, with an image that is built from this host's shell.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use gpu_agent::sys::disk_space::DiskSpace;
use serde_json::json;

use crate::harness::{run, skipped};
use crate::jobs::process_environment::succeeds;
use crate::slurm::commands::{Site, read};

pub fn can_run_containers() -> bool {
    let works = succeeds("command -v mksquashfs && unshare --user --map-root-user --mount true");
    if !works {
        skipped("containers in steps: needs squashfs-tools and user namespaces");
    }
    works
}

pub fn shell(site: &Site, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(&site.here);
    run(command).ok().out
}

/// Runs a script that must succeed, in a job with two tasks on each of two nodes. Returns its output.
pub fn batch(site: &Site, script: &str) -> String {
    site.script("job.sh", &format!("set -e\n{script}"));
    let ran = site.run(&["sbatch", "--wait", "-N2", "--ntasks-per-node=2", "-o", "output", "job.sh"]);
    let output = read(&site.here, "output");
    assert_eq!(ran.code, 0, "{ran:?}\n{output}");
    output
}

/// Creates the directory `image`, and from it `image.sqsh`.
pub fn build_image(site: &Site) {
    let script = r#"mkdir -p image/etc
        set -- /bin/sh /bin/id /bin/sleep /bin/chown
        cp --parents -L "$@" $(ldd "$@" | grep -o '/[^ ]* ' | sort -u) image
        printf 'A=image\nB="image"\nPYTORCH_VERSION=2\n' >image/etc/environment
        echo 'cd "/workspace" && exec "$@"' >image/etc/rc
        ln -s /absent image/etc/resolv.conf
        mksquashfs image image.sqsh -noD -noF -mem 64M"#;
    shell(site, script);
}

#[test]
fn srun_container_options_run_steps_in_containers() {
    if !can_run_containers() {
        return;
    }
    let mut site = Site::new();
    build_image(&site);
    variables_and_mounts(&site);
    named_and_saved_containers(&site);
    image_from_a_registry(&site);
    cancelled_tasks_keep_their_container(&site);
    pyxis_variables_and_flags(&site);
    doctors_probe_fails_without_user_namespaces(&site);
    each_node_adds_its_own_defaults(&mut site);
    a_node_with_containers_off_starts_none(&mut site);
}

fn doctors_probe_fails_without_user_namespaces(site: &Site) {
    let script = r#"mkdir allowed denied
        "$ares" slurm-step probe "$PWD/allowed"
        ! unshare -Ur sh -c 'echo 0 >/proc/sys/user/max_user_namespaces; "$0" slurm-step probe "$PWD/denied"' "$ares" 2>&1"#;
    let output = shell(site, &format!("ares='{}'\n{script}", env!("CARGO_BIN_EXE_ares")));
    assert!(output.contains("user.max_user_namespaces="), "{output}");
}

fn pyxis_variables_and_flags(site: &Site) {
    let script = r#"export PYXIS_CONTAINER_IMAGE=./image.sqsh PYXIS_CONTAINER_REMAP_ROOT=y
        unset OMP_NUM_THREADS
        srun --container-name=a:create --container-entrypoint-log \
            --container-mounts=tmpfs:/t:size=1M,./image:/i:noexec+mkdir,/absent:/a:nofail,umount:/sys \
            sh -ec 'chown 7:7 /etc; : >/t/new; [ -f /i/bin/id -a ! -x /i/bin/id -a ! -e /sys/fs ]; echo $OMP_NUM_THREADS'
        srun --container-name=a:exec sh -c '[ -d /t -a ! -e /t/new ]'
        for name in a:create b:exec; do srun --container-name=$name id 2>/dev/null || echo refused; done"#;
    assert_eq!(batch(site, script), "1\n1\n1\n1\nrefused\nrefused\n");
}

fn each_node_adds_its_own_defaults(site: &mut Site) {
    for name in ["ib1", "ib2"] {
        fs::write(site.here.join(name), format!("FILE={name}")).expect("a file");
        let mount = format!("--mount={}:/etc/nccl.conf:ro", site.here.join(name).display());
        site.cluster.agent(name, &[&format!("--env=HCA={name}"), "--env=OWN=node", &mount, "--mount=/absent"]);
        site.cluster.until("the node registers", |cluster| cluster.ares(&["nodes", "-o", "name"]).out.contains(name));
    }
    let native = ["run", "--nodelist=ib2", "--env=OWN=job", "--", "sh", "-c", "echo $HCA $OWN"];
    assert_eq!(site.cluster.ares(&native).ok().out, "ib2 job\n");
    let script = r#"OWN=job srun --container-image=./image.sqsh \
            sh -c '. /etc/nccl.conf; [ -w /etc/nccl.conf ] || echo $HCA $FILE $OWN' | sort
        srun --export=NONE sh -c 'echo $HCA' | sort
        env -u HCA srun sh -c 'echo ${HCA-unset}'"#;
    site.script("defaults.sh", script);
    site.batch(&["--wait", "-N2", "-w", "ib1,ib2", "-o", "defaults", "defaults.sh"]);
    assert_eq!(read(&site.here, "defaults"), "ib1 ib1 job\nib2 ib2 job\nib1\nib2\nunset\nunset\n");
}

fn a_node_with_containers_off_starts_none(site: &mut Site) {
    site.cluster.agent("plain", &["--containers", "off"]);
    site.cluster.until("the node registers", |cluster| cluster.ares(&["nodes", "-o", "name"]).out.contains("plain"));
    let ran = site.run(&["srun", "-w", "plain", "--container-image=./image.sqsh", "id"]);
    assert_ne!(ran.code, 0, "{ran:?}");
    ran.says(&["--containers off"]);
}

fn variables_and_mounts(site: &Site) {
    site.script(
        "task.sh",
        "echo $A $B $C $PWD; [ ! -e /usr/bin/env ] && ! true >/ro/no && true >/rw/task$SLURM_PROCID",
    );
    let script = "export A=job B=job C=job
        srun --container-image=./image.sqsh --container-env=A --container-mounts=.:/rw,.:/ro:ro sh /ro/task.sh 2>&1
        srun --container-image=./absent.sqsh true || echo failed
        srun --container-image=./image.sqsh --container-mounts=/absent true || echo failed";
    let output = batch(site, script);
    assert_eq!(["job image job /workspace\n", "failed\n"].map(|text| output.matches(text).count()), [4, 2], "{output}");
    assert!(output.contains("cannot open the image") && output.contains("cannot mount \"/absent\""), "{output}");
    assert!(output.lines().all(|line| line.matches("srun: error").count() <= 1), "{output}");
    assert!(site.here.join("task3").exists() && !site.here.join("no").exists());
}

fn named_and_saved_containers(site: &Site) {
    let script = r#"echo $ARES_ATTEMPT_DIR/work/.ares-steps >scratch
        srun --container-image=./image.sqsh --container-name=a --container-mounts=.:/first \
            sh -c 'echo "echo kept \$PWD \$1" >/etc/new'
        test -d "$(cat scratch)"
        HOME=$PWD srun --container-name=a --container-remap-root --container-mount-home --container-workdir=/root \
            --container-save=saved.sqsh sh -c '[ -f job.sh ] && [ -f /first/job.sh ] && sh /etc/new $(id -u)'"#;
    assert_eq!(batch(site, script), "kept /root 0\n".repeat(4));
    site.cluster.until("the container is removed", |_| !Path::new(read(&site.here, "scratch").trim()).exists());
    site.script("inside.sh", "#SBATCH --container-image=saved.sqsh --container-readonly\n[ ! -w /etc ] && . /etc/new");
    site.batch(&["--wait", "-o", "inside", "inside.sh", "it's"]);
    assert_eq!(read(&site.here, "inside"), "kept /workspace it's\n");
    fs::write(site.here.join("bash.sh"), "#!/bin/bash -e\ntrue\n").expect("a file");
    site.run(&["sbatch", "--wait", "--container-image=saved.sqsh", "-o", "bash", "bash.sh"]).code(1);
    let output = read(&site.here, "bash");
    assert!(output.contains("interpreter \"/bin/bash\""), "{output}");
}

fn cancelled_tasks_keep_their_container(site: &Site) {
    site.script(
        "save.sh",
        "trap 'sleep 1; . /etc/environment; echo saved $B; exit' TERM\necho ready\nsleep 600 & wait",
    );
    let srun = "--wrap=srun --mpi=pmi2 --container-image=./image.sqsh --container-mounts=.:/workspace sh save.sh";
    let job = site.batch(&["-N2", "-o", "cancelled", srun]);
    site.until_written("cancelled", "ready", 2);
    site.out(&["scancel", &job]);
    site.until_written("cancelled", "saved image", 2);
    site.cluster.until_state(&job, "CANCELLED");
}

fn image_from_a_registry(site: &Site) {
    if !succeeds("command -v skopeo") {
        return skipped("steps in an image from a registry: needs skopeo");
    }
    let (address, digest) = (serve_registry(site), publish_image(site, "pulled"));
    let settings = format!("[[registry]]\nlocation = \"{address}\"\ninsecure = true");
    shell(site, &format!("mkdir -p .config/containers; echo '{settings}' >.config/containers/registries.conf"));
    let run = |suffix: &str| {
        let srun =
            format!("HOME=$PWD srun --container-image={address}#team/image:latest{suffix} --container-entrypoint");
        batch(site, &format!("{srun} sh -c 'echo $A $B $PWD'"))
    };
    assert_eq!(run(""), "pulled entered /app\n".repeat(4));
    // Agents keep no cache on a disk that is low.
    if DiskSpace::at(&site.here).is_ok_and(|space| space.to_free().is_none()) {
        shell(site, "rm sha256:*");
    }
    assert_eq!(run(&format!("@{digest}")), "pulled entered /app\n".repeat(4));
    publish_image(site, "moved");
    assert_eq!(run(""), "moved entered /app\n".repeat(4));
}

/// Tags the directory `image` as `latest`, with this value of the variable A. Returns its digest.
fn publish_image(site: &Site, value: &str) -> String {
    let entrypoint = ["sh", "-c", "B=entered exec \"$@\"", "sh"];
    let config = json!({"os": "linux", "config": {"Env": [format!("A={value}")], "WorkingDir": "/app", "Entrypoint": entrypoint}});
    fs::write(site.here.join("config"), config.to_string()).expect("a file");
    shell(site, "tar -C image -czf layer .");
    let blob = |name: &str, kind: &str| {
        let digest = format!("sha256:{}", &shell(site, &format!("sha256sum {name}"))[..64]);
        let size = fs::copy(site.here.join(name), site.here.join(&digest)).expect("a file");
        json!({"mediaType": format!("application/vnd.oci.image.{name}.v1{kind}"), "digest": digest, "size": size})
    };
    let manifest =
        json!({"schemaVersion": 2, "config": blob("config", "+json"), "layers": [blob("layer", ".tar+gzip")]});
    fs::write(site.here.join("latest"), manifest.to_string()).expect("a file");
    blob("latest", "")["digest"].as_str().expect("a digest").to_owned()
}

/// Serves the site's files as a registry does. Returns the address.
fn serve_registry(site: &Site) -> String {
    let (listener, dir) = (TcpListener::bind("127.0.0.1:0").expect("a port"), site.here.clone());
    let address = listener.local_addr().expect("its address").to_string();
    std::thread::spawn(move || {
        for mut client in listener.incoming().map_while(Result::ok) {
            let mut request = BufReader::new(&client);
            // The client tries TLS first.
            if !request.fill_buf().is_ok_and(|start| start.starts_with(b"GET")) {
                continue;
            }
            let head: String = request.lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let name = head.split(' ').nth(1).and_then(|path| path.rsplit('/').next()).unwrap_or_default();
            let head = "HTTP/1.0 200 OK\r\nContent-Type: application/vnd.oci.image.manifest.v1+json\r\n\r\n";
            let _ = client.write_all(&[head.as_bytes(), &fs::read(dir.join(name)).unwrap_or_default()].concat());
        }
    });
    address
}
