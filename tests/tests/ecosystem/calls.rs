//! Skep's counts of calls beside those of real clients, and in Prometheus by OTLP.

use anyhow::Result;
use serde_json::json;
use skep_tests::{TestCluster, objects};
use xtask::calls::{ANNOTATION, Servers, number_after};
use xtask::gate::databases::{Database, ETCD, MARIADB, NGINX, POSTGRESQL, REDIS};

use super::Lab;
use super::against::Project;

/// A server whose calls are counted. Values, keys, passwords and queries contain `hunter2`.
struct Counted<'a> {
    servers: &'a Servers<'a>,
    server: &'a Database,
}

impl<'a> Counted<'a> {
    /// Returns when the line `probe` is counted.
    fn start(lab: &Lab, servers: &'a Servers<'a>, server: &'a Database, probe: &str) -> Result<Self> {
        servers.start(server)?;
        let is_counted = || {
            servers.metrics().is_ok_and(|all| {
                all.series("skep_calls_missed_total", &format!("workload={}", server.name)).count() > 0
            })
        };
        lab.wait(probe, || servers.run(server, probe).is_ok() && is_counted())?;
        Ok(Self { servers, server })
    }

    /// Runs a line in the client; returns its output, and by how much it has raised the counts with these labels.
    fn run<const N: usize>(&self, line: &str, labels: [&str; N]) -> Result<(String, [u64; N])> {
        let name =
            if self.server.name == NGINX.name { "skep_http_requests_total" } else { "skep_calls_total" };
        let (before, output, after) =
            (self.servers.metrics()?, self.servers.run(self.server, line)?, self.servers.metrics()?);
        assert!(
            !after.0.contains("hunter2") && after.sum("skep_call_missed_bytes_total", "") == 0,
            "{line}\n{}",
            after.0
        );
        let labels = labels.map(|labels| format!("workload={} {labels}", self.server.name));
        Ok((output, labels.map(|labels| after.sum(name, &labels) - before.sum(name, &labels))))
    }
}

fn reported(output: &str, before: &str) -> Result<u64> {
    Ok(number_after(output, before)? as u64)
}

fn lines_with(output: &str, text: &str) -> u64 {
    output.lines().filter(|line| line.contains(text)).count() as u64
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn counts_of_requests_and_errors_equal_those_of_real_clients() -> Result<()> {
    let lab = Lab::start()?;
    lab.run(&format!("annotate namespace default {ANNOTATION}=true"))?;
    let servers = Servers::new(&lab.layout, &lab.config, "default")?;
    h2load(&Counted::start(&lab, &servers, &NGINX, "h2load http://nginx:8080/")?)?;
    etcdctl(&Counted::start(&lab, &servers, &ETCD, "etcdctl --endpoints etcd:2379 get a")?)?;
    pgbench(&Counted::start(&lab, &servers, &POSTGRESQL, "PGUSER=postgres pgbench -h postgresql -i")?)?;
    mariadb(&Counted::start(
        &lab,
        &servers,
        &MARIADB,
        "mariadb -h mariadb -e 'create database if not exists a'",
    )?)?;
    redis_benchmark(&Counted::start(&lab, &servers, &REDIS, "redis-cli -h redis ping")?)?;
    for path in ["skep/edges", "skep/flows?seen", "skep/flows?since=600"] {
        assert!(
            !lab.run(&format!("get --raw /api/v1/nodes/node-1/proxy/{path}"))?.contains("hunter2"),
            "{path}"
        );
    }
    assert!(!lab.logs().contains("hunter2"));
    Ok(())
}

fn h2load(nginx: &Counted<'_>) -> Result<()> {
    let line = "h2load -n 6000 -c 4 -m 20 -H 'authorization: hunter2' 'http://nginx:8080/orders/17?key=hunter2' /orders/18 /fail";
    // The first requests for a route count as `other`.
    nginx.run(line, [])?;
    let (output, counts) = nginx.run(line, ["route=/orders/{id} code=200", "route=/fail code=503", ""])?;
    assert_eq!(counts, [reported(&output, "status codes:")?, reported(&output, "4xx,")?, 6000], "{output}");
    Ok(())
}

fn etcdctl(etcd: &Counted<'_>) -> Result<()> {
    let line = "for n in 1 2 3 4 5 6 7; do etcdctl --endpoints etcd:2379 put hunter2 hunter2; etcdctl --endpoints etcd:2379 get hunter2 --rev 5; done";
    let (output, counts) = etcd.run(
        line,
        [
            "method=etcdserverpb.KV/Put code=OK",
            "method=etcdserverpb.KV/Range code=OUT_OF_RANGE result=ok",
            "",
        ],
    )?;
    assert_eq!(counts, [lines_with(&output, "OK"), lines_with(&output, "Error: etcdserver"), 14], "{output}");
    assert!(counts[1] > 0, "{output}");
    Ok(())
}

fn pgbench(postgresql: &Counted<'_>) -> Result<()> {
    let (pgbench, processed) =
        ("PGUSER=postgres pgbench -h postgresql -n -c 4 -t 200", "actually processed:");
    for mode in ["simple", "extended", "prepared"] {
        let (output, counts) = postgresql.run(
            &format!("{pgbench} -M {mode}"),
            ["method=BEGIN", "method=UPDATE", "method=INSERT", "result=error"],
        )?;
        let transactions = reported(&output, processed)?;
        assert_eq!(counts, [transactions, 3 * transactions, transactions, 0], "{output}");
    }
    let script = r"\startpipeline
        update pgbench_tellers set filler = 'hunter2' where tid = 0;
        values (1); values (2);
        \endpipeline";
    let line = format!("printf %s \"{script}\" > pipeline; {pgbench} -M prepared -f pipeline");
    let (output, counts) = postgresql.run(&line, ["method=UPDATE", "method=VALUES"])?;
    assert_eq!(counts, [1, 2].map(|each| each * reported(&output, processed).unwrap_or(0)), "{output}");

    let line = format!("PGOPTIONS='-c default_transaction_isolation=serializable' {pgbench} -M prepared");
    let (output, counts) = postgresql.run(&line, ["code=40001 result=error", "method=END code=OK"])?;
    assert_eq!(
        counts,
        [reported(&output, "failed transactions:")?, reported(&output, processed)?],
        "{output}"
    );
    assert!(counts[0] > 0, "{output}");
    let (_, counts) = postgresql
        .run("! PGPASSWORD=hunter2 psql -h postgresql -U hunter2 -c ''", ["method=CONNECT code=28P01"])?;
    assert_eq!(counts, [1]);
    Ok(())
}

fn mariadb(mariadb: &Counted<'_>) -> Result<()> {
    let statements = "insert ignore into t values ('hunter2'); insert into t values ('hunter2'); select * from t, seq_1_to_300; \
        select (select seq from seq_1_to_2 where seq >= s.seq) from seq_1_to_2 s;";
    let line = format!(
        "{{ echo 'create table t (a char(9) primary key);'; for n in 1 2 3 4 5 6 7 8 9; do echo \"{statements}\"; done; }} | mariadb -h mariadb -phunter2 --force -N a"
    );
    let (output, counts) =
        mariadb.run(&line, ["method=INSERT", "method=SELECT", "code=1062", "code=1242", "result=error"])?;
    assert_eq!(
        counts,
        [18, 18, lines_with(&output, "ERROR 1062"), lines_with(&output, "ERROR 1242"), 18],
        "{output}"
    );
    let line = "mariadb-slap -h mariadb --create-schema a --no-drop -q 'select * from t' --number-of-queries 4000 -c 4";
    assert_eq!(mariadb.run(line, ["method=SELECT result=ok"])?.1, [4000]);
    Ok(())
}

fn redis_benchmark(redis: &Counted<'_>) -> Result<()> {
    let line = "redis-benchmark -h redis -c 10 -P 16 -n 8000 -d 100 -t ping,set,get; redis-cli -h redis -3 -r 5 lpop key:__rand_int__";
    let (output, counts) = redis.run(line, ["method=PING", "method=SET", "method=GET", "code=WRONGTYPE"])?;
    let completed = lines_with(&output, "8000 requests completed");
    assert_eq!((completed, counts), (4, [16_000, 8000, 8000, lines_with(&output, "WRONGTYPE")]), "{output}");
    Ok(())
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem --against DIR`"]
fn prometheus_gets_the_same_counts_by_otlp() -> Result<()> {
    let Some(project) = Project::find("prometheus")? else { return Ok(()) };
    let url = "--otlp-metrics-url=http://prometheus.default.svc/api/v1/otlp/v1/metrics";
    let lab = Lab::on(TestCluster::start_nodes_with(1, &["--request-metrics=true", url])?)?;
    let servers = Servers::new(&lab.layout, &lab.config, "default")?;
    redis_benchmark(&Counted::start(&lab, &servers, &REDIS, "redis-cli -h redis ping")?)?;
    let status = "get --raw /api/v1/nodes/node-1/proxy/skep/status";
    lab.shows(status, "there is no Service default/prometheus")?;

    lab.run("create serviceaccount prometheus")?;
    let arguments = [
        "--config.file=/config/empty",
        "--storage.tsdb.path=/tmp",
        "--web.listen-address=:8080",
        "--web.enable-otlp-receiver",
    ];
    lab.create(
        "/api/v1/namespaces/default/pods",
        &lab.pod_of(&project.bin.join("prometheus"), "prometheus", &arguments, &json!({"empty": ""}))?,
    )?;
    lab.create("/api/v1/namespaces/default/services", &objects::service("prometheus"))?;
    let ours = servers.metrics()?;
    let series = ours.0.lines().filter(|line| {
        line.starts_with("skep_call") && line.contains(r#"workload="redis""#) && !line.contains("_sum")
    });
    let mut queries: Vec<String> = series
        .filter_map(|line| line.rsplit_once(' '))
        .map(|(series, value)| format!("{series} == {value}"))
        .collect();
    assert!(queries.len() > 50, "{queries:?}");
    queries.push(r#"skep_edge_connect_seconds_count{instance="node-1",job="skep-agent"} > 0"#.to_owned());
    lab.has_data(queries.iter().map(String::as_str))?;
    lab.shows(status, r#""problems":[]"#)
}
