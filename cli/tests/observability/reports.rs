//! Reports and traces with the binary: of a known load, at each replica, and through what happens to replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use serde_json::{Value, json};

use crate::api::http::send_json;
use crate::harness::{Cluster, USER, ares, run};
use crate::security::authentication::token;

/// The status and the body of a replica's answer. `more`: lines of the head.
fn ask(at: &str, request: &str, more: &str, body: &str) -> (u16, String) {
    let response = send_json(at, &format!("{request} HTTP/1.1"), more, body);
    (response.status, response.body)
}

pub fn page(at: &str, path: &str) -> String {
    let (status, body) = ask(at, &format!("GET {path}"), "", "");
    assert_eq!(status, 200, "{path}: {body}");
    body
}

fn document(at: &str, path: &str) -> Value {
    serde_json::from_str(&page(at, path)).expect("JSON")
}

/// Three replicas, and a machine `gpus` of 8 simulated V100.
pub fn three_replicas() -> Cluster {
    let mut cluster = Cluster::start();
    cluster.join();
    cluster.join();
    cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
    cluster.until_node(0, "READY");
    cluster
}

/// The place of the replica that leads.
pub fn leader(cluster: &Cluster) -> usize {
    let mut found = None;
    cluster.until("a replica leads", |cluster| {
        found = cluster.servers.iter().position(|at| page(at, "/metrics").contains("\nares_raft_is_leader 1\n"));
        found.is_some()
    });
    found.expect("it was found")
}

/// The per-GPU metrics, from whichever replica leads.
fn of_gpus(cluster: &Cluster) -> String {
    cluster.servers.iter().map(|at| page(at, "/metrics/gpus")).collect()
}

/// Starts a job that runs until the file `over` exists, with its GPUs at `busy` percent.
pub fn start(cluster: &Cluster, options: &[&str], busy: u32) -> String {
    let held = |cluster: &Cluster| {
        let slot = |line: &str| line.strip_suffix(" 1")?.split_once(",gpu=\"")?.1.split('"').next()?.parse().ok();
        of_gpus(cluster).lines().filter(|line| line.starts_with("ares_gpu_held{")).filter_map(slot).collect()
    };
    let before: BTreeSet<u32> = held(cluster);
    let job =
        cluster.submit(options, &format!("until [ -e '{}' ]; do sleep 0.2; done", cluster.path("over").display()));
    cluster.until_state(&job, "RUNNING");
    for gpu in held(cluster).difference(&before) {
        let series = format!("\nares_gpu_job{{node=\"gpus\",gpu=\"{gpu}\",job_id=\"{job}\",user=\"");
        assert!(of_gpus(cluster).contains(&series), "{series}");
        let mut socket = UnixStream::connect(cluster.path("gpus/sim.sock")).expect("the machine listens");
        let load = json!({ "do": "load", "gpu": gpu, "busy": busy, "mib": 1_024, "watts": 250, "celsius": 61 });
        socket.write_all(format!("{load}\n").as_bytes()).expect("sent");
        assert_eq!(BufReader::new(socket).lines().next().expect("an answer").expect("a text"), "ok");
    }
    job
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or_else(|| panic!("{value} is no number"))
}

/// Jobs hold two GPUs of the tenant vision at 60 %, and one of default at 0 %. Returns once they have ended.
fn run_a_known_load(cluster: &Cluster) {
    let began = Instant::now();
    let busy = start(cluster, &["--gpus", "2", "--tenant", "vision"], 60);
    let running = Instant::now();
    let idle = start(cluster, &["--gpus", "1", "--name", "=1+2"], 0);
    cluster.until("the agent has seen all three", |cluster| {
        let report = cluster.json(&["report", "idle", "--for", "0"]);
        (&report["held_gpus"], &report["unmeasured_gpus"]) == (&json!(3), &json!(0))
    });
    let listed = cluster.ares(&["report", "idle", "--for", "0", "-o", "csv"]).ok().out;
    assert!(
        listed.lines().count() == 2 && listed.contains(&format!("\n{idle},'=1+2,{USER},default,v100,1,1,")),
        "{listed}"
    );
    cluster.ares(&["report", "idle", "--for", "0"]).ok().shows(&["1 of 1", "gpus"]).says(&["1 of 3 held GPUs"]);
    for at in &cluster.servers {
        assert_eq!(document(at, "/v1/report/idle?for_ms=0")["jobs"][0]["id"].to_string(), idle);
        assert_eq!(document(at, "/v1/report/idle")["jobs"], json!([]), "ten minutes have not passed");
    }
    let figures = of_gpus(cluster);
    let count = |name: &str, end: &str| figures.lines().filter(|it| it.starts_with(name) && it.ends_with(end)).count();
    assert_eq!((count("ares_gpu_busy_ratio{", " 0.6"), count("ares_gpu_power_watts{", " 250")), (2, 3), "{figures}");

    let of_lab = |cluster: &Cluster| cluster.json(&["report", "usage", "--tenant", "lab"])["total"].clone();
    let least_ms = 2_000.0 * running.elapsed().as_secs_f64();
    assert!(number(&of_lab(cluster)["held_gpu_ms"]) >= 0.99 * least_ms, "a job counts while it runs");
    let of_user = |user: &str| {
        let mut command = cluster.command(&["report", "usage", "--me", "-o", "json"]);
        command.env("USER", user);
        number(&crate::harness::run(command).json()["total"]["held_gpu_ms"])
    };
    assert!(of_user(crate::harness::USER) > 0.0 && of_user("a-stranger") < 1.0);
    std::fs::write(cluster.path("over"), "").expect("written");
    [&busy, &idle].into_iter().for_each(|job| cluster.until_state(job, "SUCCEEDED"));
    let (used, most_ms) = (of_lab(cluster), 2_000.0 * began.elapsed().as_secs_f64());
    assert!((0.99 * least_ms..=1.01 * most_ms).contains(&number(&used["held_gpu_ms"])), "{least_ms} {most_ms} {used}");
    let attempt = &cluster.json(&["show", &busy])["attempts"][0];
    let since = |key: &str| 2.0 * (number(&attempt["ended_clock_ms"]) - number(&attempt[key]));
    for (key, wanted) in [("held_gpu_ms", since("granted_clock_ms")), ("busy_gpu_ms", 0.6 * since("started_clock_ms"))]
    {
        assert!((number(&used[key]) / wanted - 1.0).abs() < 0.01, "{key} is not {wanted}: {used}");
    }
    assert_eq!((&used["succeeded"], &used["lost_gpu_ms"]), (&json!(1), &json!(0)));
}

#[test]
fn a_budget_blocks_jobs_and_the_efficiency_report_counts_a_dead_node() {
    let mut cluster = Cluster::start();
    cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
    let at = cluster.servers[0].clone();
    cluster.ares(&["tenant", "create", "lab", "--budget", "10"]).ok();
    cluster.ares(&["tenant", "set", "lab", "--budget", "NaN"]).refused(2, &["invalid --budget"]);
    cluster.ares(&["tenant", "set", "lab", "--budget", "1e30"]).refused(2, &["cannot exceed"]);
    let options = ["--tenant", "lab", "--gpus", "2", "--time-limit", "3h"];
    let (first, finish) = cluster.submit_gated(&options, "true");
    cluster.until_state(&first, "RUNNING");
    let second = cluster.submit(&options, "true");
    cluster.ares(&["why", &second]).ok().shows(&["needs 6 GPU hours", "of 10 GPU hours left", "--time-limit 1h55m"]);
    cluster.ares(&["report", "budget"]).ok().shows(&["BALANCE", "10.00", "4.00"]);
    assert_eq!(document(&at, "/v1/report/budget")["tenants"][0]["budget_gpu_ms"], 36_000_000);
    assert_eq!(ask(&at, "PUT /v1/tenants/lab", "", r#"{"budget_gpu_ms": null}"#).0, 200);
    cluster.until_state(&second, "SUCCEEDED");
    finish();
    cluster.until_state(&first, "SUCCEEDED");

    cluster.kill_agent("gpus");
    let total = || document(&at, "/v1/report/efficiency")["total"].clone();
    cluster.until("the node counts as out of service", |_| total()["out_of_service_gpu_ms"] != 0);
    let total = &cluster.json(&["report", "efficiency"])["total"];
    let part = |name: &str| total[format!("{name}_gpu_ms")].as_u64().expect("a number");
    assert_eq!(["busy", "idle", "lost", "free", "out_of_service"].map(part).iter().sum::<u64>(), part("capacity"));
    assert!(part("busy") + part("idle") > 0 && part("free") > 0, "{total}");
    cluster.ares(&["report", "efficiency"]).ok().shows(&["Held but idle", "100.0 %"]);
    assert!(page(&at, "/usage").contains("<title>Out of service: "));
}

#[test]
fn usage_reports_match_on_all_replicas_and_survive_restarts_and_a_restore() {
    let mut cluster = three_replicas();
    cluster.ares(&["tenant", "create", "lab", "--start-within", "15m", "--start-share", "99.5"]).ok();
    cluster.ares(&["tenant", "create", "vision", "--parent", "lab"]).ok();
    run_a_known_load(&cluster);

    let reports = |at: &str| {
        let usage = document(at, "/v1/report/usage?by=day,tenant,user,gpu_type");
        [usage["rows"].clone(), document(at, "/v1/report/service")["tenants"].clone()]
    };
    let wanted = [
        cluster.json(&["report", "usage", "--by", "day,tenant,user,gpu-type"])["rows"].clone(),
        cluster.json(&["report", "waits"])["tenants"].clone(),
    ];
    assert_eq!((&wanted[0][0]["user"], &wanted[0][0]["gpu_type"]), (&json!(USER), &json!("v100")));
    assert_eq!((&wanted[1][1]["tenant"], &wanted[1][1]["in_time"]), (&json!("lab"), &json!(1)));
    cluster.ares(&["report", "waits"]).ok().shows(&["100 %", "99.5 %: kept"]);
    cluster.ares(&["tenant", "show", "lab"]).ok().shows(&["99.5 % of its jobs start within 15m"]);
    cluster.ares(&["report", "usage"]).ok().shows(&["GPU HOURS", "vision"]).says(&["(UTC): "]);
    cluster
        .ares(&["report", "usage", "--by", "user", "-o", "csv"])
        .ok()
        .shows(&["user,held_gpu_hours,", "\ntester,0.0"]);
    cluster
        .ares(&["report", "usage", "--month", "2020-02"])
        .ok()
        .says(&["From 2020-02-01 to 2020-02-29 (UTC) no matching job"]);
    cluster.ares(&["report", "usage", "--tenant", "lap"]).refused(3, &["\"lap\" does not exist"]);
    cluster
        .ares(&["tenant", "set", "lab", "--start-within", "7m"])
        .refused(2, &["--start-within is 7", "must be one of"]);
    for wrong in ["by=colour", "since=soon", "since=2026-02&until=2026-01"] {
        assert_eq!(ask(&cluster.servers[0], &format!("GET /v1/report/usage?{wrong}"), "", "").0, 400, "{wrong}");
    }
    cluster.servers.iter().for_each(|at| assert_eq!(reports(at), wanted));

    let answers = |cluster: &Cluster| cluster.ares(&["report", "usage"]).code == 0;
    (0..3).for_each(|at| cluster.kill_replica(at));
    (0..3).for_each(|at| cluster.restart_replica(at));
    cluster.until("all are back", |it| it.servers.iter().all(|at| TcpStream::connect(at).is_ok()) && answers(it));
    cluster.servers.iter().for_each(|at| assert_eq!(reports(at), wanted));

    let (copy, restored) = (cluster.path("copy").display().to_string(), cluster.path("restored").display().to_string());
    cluster.ares(&["backup", "save", "--join-token", &cluster.token, &copy]).ok();
    (0..3).for_each(|at| cluster.kill_replica(at));
    let peer = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port").to_string();
    let places = ["--dir", &restored, "--listen", &cluster.servers[0], "--peer-listen", &peer];
    run(ares(&[&["backup", "restore", &copy][..], &places].concat())).ok();
    cluster.run_agent("restored", ares(&["server", "--dir", &restored]));
    cluster.until("the copy is up", answers);
    assert_eq!(reports(&cluster.servers[0]), wanted);
}

#[test]
fn every_viewer_sees_the_same_usage() {
    let mut cluster = Cluster::founded(&["--bootstrap", "--secure"]);
    cluster.agent("gpus", &["--gpus", "sim:dgx1-v100"]);
    cluster.until_node(0, "READY");
    cluster.until_state(&cluster.submit(&["--gpus", "1"], "true"), "SUCCEEDED");
    let alice = token(&cluster, "alice");
    for report in [["report", "usage", "--by=user"], ["history", "--by", "user"]] {
        let mut command = cluster.command(&[&report[..], &["-o", "json"]].concat());
        command.env("ARES_TOKEN", &alice);
        assert_eq!(run(command).json(), cluster.json(&report), "{report:?}");
    }
    assert_eq!(cluster.json(&["report", "usage"])["total"]["succeeded"], 1);
}

/// Stands in for a collector of OTLP over HTTP.
#[derive(Default)]
struct Collector {
    /// It answers that it is unavailable.
    is_down: AtomicBool,
    has_refused: AtomicBool,
    /// By their ids: a span may come twice.
    spans: Mutex<BTreeMap<String, Value>>,
}

impl Collector {
    /// With its address.
    fn start() -> (Arc<Self>, String) {
        let (collector, listener) = (Arc::<Self>::default(), TcpListener::bind("127.0.0.1:0").expect("a port"));
        let (serving, at) = (collector.clone(), listener.local_addr().expect("its address").to_string());
        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| _ = serving.answer(stream)));
        (collector, at)
    }

    /// `None` if the replica went away meanwhile.
    fn answer(&self, stream: TcpStream) -> Option<()> {
        let mut reader = BufReader::new(stream);
        let head: Vec<String> = reader.by_ref().lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
        let mut body = vec![0; head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok())?];
        reader.read_exact(&mut body).ok()?;
        assert!(head[0].starts_with("POST /v1/traces ") && head.contains(&"content-type: application/json".to_owned()));
        let status = if self.is_down.load(Ordering::SeqCst) {
            self.has_refused.store(true, Ordering::SeqCst);
            "503 Service Unavailable"
        } else {
            let request: Value = serde_json::from_slice(&body).expect("JSON");
            let spans = request["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().expect("spans");
            self.spans.lock().expect("no panic").extend(spans.iter().map(|it| (it["spanId"].to_string(), it.clone())));
            "200 OK"
        };
        write!(reader.get_mut(), "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n").ok()
    }

    /// The spans of the job's trace by start time, the root first; empty until it arrives.
    fn trace(&self, job: &str) -> Vec<Value> {
        let spans = self.spans.lock().expect("no panic");
        let id = json!({ "key": "ares.job.id", "value": { "intValue": job } });
        let own: Vec<&Value> = spans.values().filter(|span| span["attributes"][0] == id).collect();
        assert!(own.len() <= 1, "{own:?}");
        let others =
            spans.values().filter(|span| own.iter().any(|own| own["traceId"] == span["traceId"] && own != span));
        let mut others: Vec<&Value> = others.collect();
        others.sort_by_key(|span| span["startTimeUnixNano"].to_string());
        own.iter().copied().chain(others).cloned().collect()
    }
}

#[test]
fn each_job_exports_one_trace_despite_a_collector_outage_and_a_failover() {
    let (mut cluster, (collector, at)) = (three_replicas(), Collector::start());
    cluster.ares(&["policy", "set", "--trace-collector", "grpc://collector"]).refused(2, &["trace_collector"]);
    cluster.ares(&["policy", "set", "--trace-collector", &at]).ok().shows(&[&format!("http://{at}/v1/traces")]);
    let (trace_id, span_id) = ("0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331");
    let submit = |span_id: &str| {
        let mut submit = cluster.command(&["submit", "--request-id", "once", "--", "sh", "-c", "echo $TRACEPARENT"]);
        submit.env("TRACEPARENT", format!("00-{trace_id}-{span_id}-01"));
        run(submit).ok().out.trim_end().to_owned()
    };
    let traced = submit(span_id);
    assert_eq!(submit("00f067aa0ba902b7"), traced, "a repetition from another span is the same job");
    cluster.until("its trace has come", |_| !collector.trace(&traced).is_empty());
    cluster.ares(&["logs", &traced]).ok().shows(&[&format!("00-{trace_id}-{span_id}-01")]);
    let spans = collector.trace(&traced);
    assert_eq!((&spans[0]["traceId"], &spans[0]["parentSpanId"]), (&json!(trace_id), &json!(span_id)));

    collector.is_down.store(true, Ordering::SeqCst);
    let failed = cluster.submit(&["--retries", "1", "--retry-initial", "10ms"], "exit 3");
    let other_id = "4bf92f3577b34da6a3ce929d0e0e4736";
    let (header, held) =
        (format!("traceparent: 00-{other_id}-{span_id}-01\r\n"), json!({ "command": ["true"], "hold": true }));
    let (_, sent) = ask(&cluster.servers[0], "POST /v1/jobs", &header, &held.to_string());
    let cancelled = serde_json::from_str::<Value>(&sent).expect("JSON")["id"].to_string();
    cluster.ares(&["cancel", &cancelled]).ok();
    cluster.until_state(&failed, "FAILED");
    cluster.until("the leader has tried", |_| collector.has_refused.load(Ordering::SeqCst));
    cluster.kill_replica(leader(&cluster));
    collector.is_down.store(false, Ordering::SeqCst);
    cluster.until("the next leader has sent them", |_| {
        [&failed, &cancelled].iter().all(|it| !collector.trace(it).is_empty())
    });

    assert_eq!((collector.trace(&cancelled).len(), &collector.trace(&cancelled)[0]["traceId"]), (2, &json!(other_id)));
    let spans = collector.trace(&failed);
    let named = |name: &str| spans.iter().filter(|span| span["name"] == name).collect::<Vec<_>>();
    assert_eq!(["job", "queued", "attempt", "starting"].map(|name| named(name).len()), [1, 2, 2, 2]);
    assert_eq!((&spans[0]["parentSpanId"], &spans[0]["status"]["code"]), (&json!(""), &json!(2)));
    for span in &spans[1..] {
        let parent = spans.iter().find(|it| it["spanId"] == span["parentSpanId"]).expect("its parent");
        let times = |it: &Value| ["startTimeUnixNano", "endTimeUnixNano"].map(|key| it[key].to_string());
        let ([first, last], [from, to]) = (times(parent), times(span));
        assert!([first, from, to, last].is_sorted(), "{span} is not within {parent}");
    }
}
