//! The files of `packaging/monitoring` and the replicas' figures, judged by Prometheus itself where it is installed.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::api::http::has;
use crate::harness::Cluster;
use crate::observability::reports::{leader, page, three_replicas};

fn monitoring() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/monitoring")
}

/// Runs promtool, which must find nothing wrong.
fn check(args: &[&str], input: &str) {
    let mut promtool = Command::new("promtool");
    promtool.args(args).current_dir(monitoring()).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut promtool = promtool.spawn().expect("it starts");
    promtool.stdin.take().expect("piped").write_all(input.as_bytes()).expect("it reads");
    let ended = promtool.wait_with_output().expect("it ends");
    assert!(ended.status.success(), "{args:?}: {ended:?}\n{input}");
}

#[test]
fn promtool_accepts_the_config_and_alert_rules() {
    if has("promtool", "prometheus") {
        check(&["check", "config", "prometheus.yml"], "");
        check(&["test", "rules", "alerts.test.yml"], "");
    }
}

/// A Prometheus that scrapes the cluster's replicas each second, and ends with them.
struct Prometheus {
    url: String,
}

impl Prometheus {
    fn beside(cluster: &mut Cluster) -> Self {
        let own = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
        let job = |name: &str, path: &str| {
            let targets = json!([{ "targets": cluster.servers }]);
            json!({ "job_name": name, "metrics_path": path, "scrape_interval": "1s", "static_configs": targets })
        };
        // YAML takes JSON.
        let (file, jobs) =
            (cluster.path("prometheus.yml"), [job("ares", "/metrics"), job("ares-gpus", "/metrics/gpus")]);
        std::fs::write(&file, json!({ "scrape_configs": jobs }).to_string()).expect("written");
        let mut prometheus = Command::new("prometheus");
        prometheus.arg(format!("--web.listen-address={own}")).arg("--config.file").arg(&file);
        prometheus.arg("--storage.tsdb.path").arg(cluster.path("series"));
        cluster.run_agent("prometheus", prometheus);
        Self { url: format!("http://{own}") }
    }

    /// The series of a query; none while Prometheus does not answer, or refuses it.
    fn ask(&self, query: &str) -> Vec<Value> {
        let output = Command::new("promtool").args(["query", "instant", "-o", "json", &self.url, query]).output();
        serde_json::from_slice(&output.expect("it ends").stdout).unwrap_or_default()
    }

    fn until_it_has(&self, cluster: &Cluster, query: &str) {
        cluster.until(&format!("{query} has a value"), |_| !self.ask(query).is_empty());
    }
}

fn queries_of_grafana() -> Vec<String> {
    let dashboard = std::fs::read_to_string(monitoring().join("grafana.json")).expect("it is there");
    let dashboard: Value = serde_json::from_str(&dashboard).expect("JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    targets.map(|target| target["expr"].as_str().expect("a query").replace("$job", "ares")).collect()
}

/// The names of Ares' figures in a text.
fn names(text: &str) -> BTreeSet<&str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    words.filter(|word| word.starts_with("ares_")).collect()
}

/// The counters from the accounts that queries name, each with its label beside `tenant`.
const OF_ACCOUNTS: [(&str, &str); 9] = [
    ("ares_gpu_held_seconds_total", "type='h100'"),
    ("ares_gpu_busy_seconds_total", "type='h100'"),
    ("ares_gpu_measured_seconds_total", "type='h100'"),
    ("ares_gpu_lost_seconds_total", "type='h100'"),
    ("ares_jobs_ended_total", "outcome='failed'"),
    ("ares_attempts_ended_total", "verdict='lost'"),
    ("ares_job_wait_seconds_bucket", "le='10'"),
    ("ares_job_wait_seconds_bucket", "le='60'"),
    ("ares_job_wait_seconds_bucket", "le='+Inf'"),
];

#[test]
fn prometheus_queries_are_unaffected_by_leader_changes() {
    if !has("promtool", "prometheus") {
        return;
    }
    // In the cluster `calm` a leads all the time. In `ares` it takes 2 minutes to see that b leads, and then leads again.
    let leaders = [("calm", "a", [0..51, 0..0]), ("ares", "a", [0..22, 41..51]), ("ares", "b", [20..40, 0..0])];
    let mut series = Vec::new();
    for (nth, (name, label)) in OF_ACCOUNTS.into_iter().enumerate() {
        let nth = nth.min(7);
        let count = |minute: usize| 5_000 + 60 * minute + 9 * nth * (minute.clamp(22, 32) - 22);
        for (job, replica, leads) in &leaders {
            let value = |minute: usize| match leads.iter().any(|span| span.contains(&minute)) {
                true => count(minute).to_string(),
                false => "stale".to_owned(),
            };
            let values = (0..51).map(value).collect::<Vec<_>>().join(" ");
            let name = format!("{name}{{job='{job}', instance='{replica}', tenant='lab', {label}}}");
            series.push(json!({ "series": name, "values": values }));
        }
    }
    let manual = std::fs::read_to_string(monitoring().join("../../docs/admin/monitoring.md")).expect("it is there");
    let example = manual.split("```promql").nth(1).and_then(|rest| rest.split("```").next()).expect("an example");
    let mut queries = queries_of_grafana();
    queries.retain(|query| OF_ACCOUNTS.iter().any(|(name, _)| query.contains(name)));
    assert!(queries.len() >= 6, "{queries:?}");
    let same = queries.iter().map(|query| format!("({query}) == ({})", query.replace("\"ares\"", "\"calm\"")));
    let holds = |claim: String| {
        let once = json!([{ "labels": "{}", "value": 1 }]);
        json!({ "expr": format!("count({claim})"), "eval_time": "50m", "exp_samples": once })
    };
    let claims: Vec<Value> = same.chain([format!("({example}) == 50 * 60 / 3600")]).map(holds).collect();
    let tests = json!({ "tests": [{ "interval": "1m", "input_series": series, "promql_expr_test": claims }] });
    check(&["test", "rules", "/dev/stdin"], &tests.to_string());
}

const COUNTERS: [&str; 5] = [
    "ares_jobs_submitted_total",
    "ares_jobs_ended_total",
    "ares_attempts_ended_total",
    "ares_job_wait_seconds_count",
    "ares_gpu_held_seconds_total",
];

#[test]
fn prometheus_serves_the_dashboard_and_counters_stay_monotonic_on_failover() {
    if !has("prometheus", "prometheus") || !has("promtool", "prometheus") {
        return;
    }
    let mut cluster = three_replicas();
    let prometheus = Prometheus::beside(&mut cluster);
    cluster.ares(&["tenant", "set", "default", "--start-within", "15m"]).ok();
    cluster.ares(&["tenant", "create", "metered", "--parent", "default", "--budget", "100"]).ok();
    cluster.submit(&["--hold"], "true");
    cluster.submit(&["--gpus", "2"], "sleep 600");
    let run_one = |cluster: &Cluster, ended: u32| {
        cluster.until_state(&cluster.submit(&["--gpus", "1"], "true"), "SUCCEEDED");
        prometheus.until_it_has(cluster, &format!("ares_jobs_ended_total{{outcome=\"succeeded\"}} == {ended}"));
    };
    run_one(&cluster, 1);

    let first = leader(&cluster);
    let figures = page(&cluster.servers[first], "/metrics");
    check(&["check", "metrics"], &figures);
    check(&["check", "metrics"], &page(&cluster.servers[first], "/metrics/gpus"));
    let alerts = std::fs::read_to_string(monitoring().join("alerts.yml")).expect("it is there");
    assert_eq!(names(&alerts).difference(&names(&figures)).next(), None, "an alert names no figure");
    let queries = queries_of_grafana();
    assert!(queries.len() > 20, "{queries:?}");
    queries.iter().for_each(|query| prometheus.until_it_has(&cluster, query));
    prometheus.until_it_has(&cluster, "count(ares_gpu_held{job=\"ares-gpus\"}) == 8");

    cluster.kill_replica(first);
    run_one(&cluster, 2);
    for counter in COUNTERS {
        let of = |how: &str, is: &str| {
            format!(
                "{how} without (instance) ({how}_over_time({counter}{{instance{is}\"{}\"}}[1h]))",
                cluster.servers[first]
            )
        };
        let (before, after) = (of("max", "="), of("min", "!="));
        assert!(!prometheus.ask(&format!("{after} >= {before} > 0")).is_empty(), "both leaders have told {counter}");
        assert_eq!(prometheus.ask(&format!("{after} < {before} or resets({counter}[1h]) > 0")), Vec::<Value>::new());
    }
}
