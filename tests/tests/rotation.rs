//! The key of tokens and the CAs of a cluster with three servers and a node are rotated, while clients use all servers and the agent.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use http::Method;
use serde_json::{Value, json};
use skep_client::{Config, Credentials, HttpClient};
use skep_object::Status;
use skep_tests::{TestCluster, objects};
use xtask::api::Api;
use xtask::cluster::up::SERVER;
use xtask::run::{captured, command};

const PODS: &str = "/api/v1/namespaces/default/pods";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Sends a request on a new connection, once.
fn send(config: &Config, path: &str, body: Option<Value>) -> Result<Result<(), Status>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let client = HttpClient::new(config, "skep-tests")?;
        Ok(client.send(method, path, "application/json", body.into()).await.map(drop))
    })
}

fn code(config: &Config) -> Result<u16> {
    Ok(send(config, "/api", None)?.map_or_else(|status| status.code, |()| 200))
}

/// What a program in the pod has for a server: the CA as it was at its start, and the token that is in the volume now.
fn of_pod(server: &str, ca: &[u8], volume: &Path) -> Result<Config> {
    Ok(Config::new(server, ca, Credentials::Token(fs::read_to_string(volume.join("token"))?)))
}

/// Writes as the pod, and reads its log from the agent as the administrator, through one server after the other. Returns the number of
/// requests, of which none has failed.
fn load(kubeconfigs: &[PathBuf], volume: &Path, stop: &AtomicBool) -> Result<usize> {
    let ca = fs::read(volume.join("ca.crt"))?;
    let mut requests = 0;
    for file in kubeconfigs.iter().cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
        let admin = Config::from_file(file)?;
        let object = json!({"metadata": {"generateName": "load-"}});
        send(&of_pod(&admin.server, &ca, volume)?, CONFIG_MAPS, Some(object))?
            .context("a write of the pod")?;
        send(&admin, &format!("{PODS}/client/log"), None)?.context("the log of the pod")?;
        requests += 2;
        thread::sleep(Duration::from_millis(50));
    }
    Ok(requests)
}

/// Starts a pod that may create ConfigMaps. Returns the volume with its token.
fn start_pod(cluster: &TestCluster, name: &str) -> Result<PathBuf> {
    cluster.create(PODS, &objects::pod(name, &["serve", "--port", "8080"], "Always"))?;
    let pod = cluster.wait_pod_ready(name)?;
    let text = |pointer: &str| pod.pointer(pointer).and_then(Value::as_str).context("an incomplete pod");
    let dir = cluster.config.agent_data(cluster.node(1)?).join("pods").join(text("/metadata/uid")?);
    Ok(dir.join("volumes/kubernetes.io~projected").join(text("/spec/volumes/0/name")?))
}

fn rotate(cluster: &mut TestCluster) -> Result<()> {
    cluster.kubectl(&[
        "create",
        "rolebinding",
        "edit",
        "--clusterrole=edit",
        "--serviceaccount=default:default",
    ])?;
    let volume = start_pod(cluster, "client")?;
    let config = cluster.config.clone();
    let dirs: Vec<PathBuf> = config.all_servers().map(|server| config.server_dir(&server)).collect();
    let kubeconfigs: Vec<PathBuf> = dirs.iter().map(|dir| dir.join("admin.kubeconfig")).collect();
    let old_admin = Config::from_file(&config.kubeconfig())?;
    let old_pod = of_pod(&old_admin.server, &old_admin.certificate_authority, &volume)?;

    let stop = AtomicBool::new(false);
    let requests = thread::scope(|scope| {
        let load = scope.spawn(|| load(&kubeconfigs, &volume, &stop));
        let rotated = [("token-key", &dirs[0]), ("ca", &dirs[1])].into_iter().try_for_each(|(what, dir)| {
            let mut rotate = command("timeout");
            rotate.arg("240").arg(cluster.layout.bin().join(SERVER));
            captured(rotate.args(["rotate", what, "--grace-period", "2s", "--data-dir"]).arg(dir)).map(drop)
        });
        stop.store(true, Ordering::Relaxed);
        rotated.and(load.join().map_err(|_| anyhow!("the clients panicked"))?)
    })?;
    eprintln!("{requests} requests, none failed");

    for file in &kubeconfigs {
        let server = Config::from_file(file)?.server;
        for old in [&old_admin, &old_pod] {
            ensure!(code(&old.at(&server))? == 401, "{server} accepts old credentials");
        }
    }
    fs::copy(&kubeconfigs[0], config.kubeconfig())?;
    cluster.api = Api::open(&config.kubeconfig())?;
    let ca = fs::read(dirs[0].join("pki/ca.crt"))?;
    let credentials = config.node_dir(cluster.node(1)?).join("credentials");
    for file in ["kubeconfig", "dns.kubeconfig"] {
        let own = Config::from_file(&credentials.join(file))?;
        ensure!(own.certificate_authority == ca && code(&own)? == 200, "{file} has not followed");
    }
    ensure!(fs::read(credentials.join("ca.crt"))? == ca, "the agent accepts clients of the old CA");
    start_pod(cluster, "later")?;
    cluster.kubectl(&["logs", "later"])?;
    cluster.wait("the new CA in the first pod", || {
        fs::read(volume.join("ca.crt")).is_ok_and(|found| found == ca)
    })
}

mod slow {
    use super::*;

    #[test]
    fn no_request_fails_while_all_keys_are_rotated() -> Result<()> {
        let mut cluster = TestCluster::start_servers(3)?;
        rotate(&mut cluster).with_context(|| cluster.logs())?;
        assert_eq!(cluster.stop(), Vec::<String>::new());
        Ok(())
    }
}
