//! Steps in containers, with an image that is built from this host's shell.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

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
        cp --parents -L /bin/sh /bin/id /bin/sleep $(ldd /bin/sh /bin/id /bin/sleep | grep -o '/[^ ]* ' | sort -u) image
        printf 'A=image\nB="image"\n' >image/etc/environment
        echo 'cd "/workspace" && exec "$@"' >image/etc/rc
        ln -s /absent image/etc/resolv.conf
        mksquashfs image image.sqsh -noD -noF -mem 64M"#;
    shell(site, script);
}

#[test]
fn steps_run_in_containers() {
    if !can_run_containers() {
        return;
    }
    let mut site = Site::new();
    build_image(&site);
    variables_and_mounts(&site);
    named_and_saved_containers(&site);
    image_from_a_registry(&site);
    cancelled_tasks_keep_their_container(&site);
    a_node_with_containers_off_starts_none(&mut site);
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
    let address = serve_image(site);
    let settings = format!("[[registry]]\nlocation = \"{address}\"\ninsecure = true");
    shell(site, &format!("mkdir -p .config/containers; echo '{settings}' >.config/containers/registries.conf"));
    let srun = format!("HOME=$PWD srun --container-image={address}#team/image:latest --container-entrypoint");
    assert_eq!(batch(site, &format!("{srun} sh -c 'echo $A $B $PWD'")), "pulled entered /app\n".repeat(4));
}

/// Serves the directory `image` as a registry does. Returns the address.
fn serve_image(site: &Site) -> String {
    let entrypoint = ["sh", "-c", "B=entered exec \"$@\"", "sh"];
    let config =
        json!({"os": "linux", "config": {"Env": ["A=pulled"], "WorkingDir": "/app", "Entrypoint": entrypoint}});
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
