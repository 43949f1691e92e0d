//! The port of a node's DNS server, which any user can open while it is free.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::fchown;
use std::thread;

use anyhow::{Context, Result, anyhow};
use nix::sched::{CloneFlags, setns};
use skep_tests::TestCluster;

#[test]
fn another_user_at_the_dns_port_gets_no_queries_and_is_reported() -> Result<()> {
    let cluster = TestCluster::start_nodes(1)?;
    let service = cluster.api.get("/api/v1/namespaces/kube-system/services/kube-dns")?.success()?;
    let service = format!("{}:53", service["spec"]["clusterIP"].as_str().context("a clusterIP")?);
    let at = SocketAddr::new(cluster.node(1)?.ip.into(), cluster.config.dns_port);
    let namespace = File::open(format!("/proc/{}/ns/net", cluster.process_on(1, "skep-agent")?.pid))?;
    cluster.kill("skep-dns")?;
    let inside = thread::spawn(move || -> Result<TcpListener> {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
        Ok(TcpListener::bind(at)?)
    });
    let listener = inside.join().map_err(|_| anyhow!("a thread panicked"))??;
    listener.set_nonblocking(true)?;
    let is_reached = || {
        let sent = cluster.load_from_node(1, &[&service, "--requests", "1", "--timeout-ms", "200"]);
        sent.is_ok() && std::iter::from_fn(|| listener.accept().ok()).count() > 0
    };
    cluster.wait("a connection to root's port", is_reached)?;

    fchown(&listener, Some(1234), None)?;
    cluster.wait("the port to get no connections", || !is_reached())?;
    let problem = format!("user 1234 has opened {at}");
    let path = format!("{}:{}", cluster.layout.bin().display(), std::env::var("PATH")?);
    cluster.wait("the problem to be reported", || {
        let status = cluster.kubectl_in(&[("PATH", path.as_str())], &["skep", "status"], "");
        status.is_ok_and(|out| Vec::from_iter(out.stdout.split_whitespace()).join(" ").contains(&problem))
    })?;
    assert!(!is_reached());

    fchown(&listener, Some(0), None)?;
    cluster.wait("a connection to root's port again", is_reached)
}
