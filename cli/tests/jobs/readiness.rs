//! `--ready` and `--after ready:JOB`, with real servers on loopback.

use std::fs;
use std::net::TcpListener;

use proto::v1::JobServer;

use crate::harness::Cluster;

fn await_server(cluster: &Cluster, job: &str, condition: impl Fn(&JobServer) -> bool) -> JobServer {
    cluster.until("the server's status changes", |cluster| cluster.job(job).server.as_ref().is_some_and(&condition));
    cluster.job(job).server.unwrap()
}

#[test]
fn dependent_jobs_start_only_while_the_server_job_is_ready() {
    let mut cluster = Cluster::with_nodes();
    let (www, gate) = (cluster.path("www"), cluster.path("www/gate"));
    fs::create_dir(&www).unwrap();
    let script = format!(
        "cd '{}'; echo $PORT >port-$RANK; [ $RANK = 0 ] || exec sleep 600
        until [ -e gate ]; do sleep 0.1; done
        python3 -m http.server --bind 127.0.0.1 $PORT &
        while [ -e gate ]; do sleep 0.1; done
        kill $!; sleep 600",
        www.display()
    );
    cluster.ares(&["submit", "--ready", "health", "--", "true"]).refused(2, &["--ready"]);
    let server = cluster.submit(&["--nodes", "2", "--ready", "/port-1", "--env", "PORT=1"], &script);
    let after = format!("--after=ready:{server}");
    let fetch = "python3 -c 'import os, sys, urllib.request as r
print(os.environ[\"ARES_NODE\"], r.build_opener(r.ProxyHandler({})).open(sys.argv[1]).read().decode())' $ARES_READY_URL/port-1";
    let client = cluster.submit(&[&after, "--retries=0"], fetch);
    let port = await_server(&cluster, &server, |_| true).port;

    let foreign = TcpListener::bind(format!("127.0.0.1:{port}")).unwrap();
    await_server(&cluster, &server, |it| it.status.contains("outside the job"));
    foreign.set_nonblocking(true).unwrap();
    assert!(foreign.accept().is_err(), "the probe must not connect to another program");
    drop(foreign);
    cluster.until_reason(&client, "DEPENDENCY");

    fs::write(&gate, "").unwrap();
    cluster.until_state(&client, "SUCCEEDED");
    let node = cluster.job(&server).parts[0].node.clone();
    cluster.ares(&["logs", &client]).ok().shows(&[&format!("{node} {port}")]);
    assert_eq!(cluster.json(&["show", &server])["server"]["url"], format!("http://127.0.0.1:{port}"));

    cluster.kill_agent(&node);
    fs::remove_file(&gate).unwrap();
    cluster.agent(&node, if node == "gpus" { &["--gpus", "sim:dgx1-v100"] } else { &[] });
    assert_eq!(await_server(&cluster, &server, |it| it.status.contains("has not opened")).port, port);
    let late = cluster.submit(&[&after], "true");
    cluster.until_reason(&late, "DEPENDENCY");
    let updated = cluster.submit(&["--hold"], "true");
    cluster.ares(&["update", &updated, &after]).ok();
    cluster.ares(&["release", &updated]).ok();
    cluster.until_reason(&updated, "DEPENDENCY");
    cluster.ares(&["cancel", &server]).ok();
    cluster.until_state(&updated, "SKIPPED");
    cluster.until_state(&late, "SKIPPED");
}

#[test]
fn why_tells_a_client_that_its_own_server_is_in_the_way() {
    let cluster = Cluster::with_gpu_node();
    let server = cluster.submit(&["--gpus", "6", "--ready", "/"], "exec python3 -m http.server --bind 127.0.0.1 $PORT");
    let client = cluster.submit(&["--gpus", "4", &format!("--after=ready:{server}")], "true");
    let other = cluster.submit(&["--gpus", "4"], "true");
    cluster.until_reason(&client, "GPUS_BUSY");
    let blames_server = |job: &str| cluster.ares(&["why", job]).ok().out.contains("its own server");
    assert_eq!([blames_server(&client), blames_server(&other)], [true, false]);
}

#[test]
fn why_reports_a_server_that_listens_on_the_wrong_port() {
    let cluster = Cluster::with_gpu_node();
    let listen = "exec python3 -c 'import socket, time
server = socket.create_server((\"127.0.0.1\", 0)); print(server.getsockname()[1], flush=True); time.sleep(600)'";
    let (job, start) = cluster.submit_gated(&["--ready", "/"], listen);
    let note = |cluster: &Cluster| cluster.json(&["why", &job])["diagnosis"]["notes"][0].to_string();
    cluster.until("why reports that no port is open", |cluster| note(cluster).contains("no port"));
    start();
    cluster.until("why names the port", |cluster| {
        let port = cluster.ares(&["logs", &job]).out;
        !port.is_empty() && note(cluster).contains(&format!("listens on {}", port.trim()))
    });
}
