//! client-go sends and reads every field of every served kind, with the program `tests/clients/go/roundtrip`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use skep_object::{GroupVersionKind, Object};
use skep_registry::cache::store_key;
use skep_store::{Config, Op, Store, Txn};
use skep_tests::TestCluster;
use xtask::cluster::up::SERVER;
use xtask::run::{command, text};

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn client_go_gets_back_every_field_of_every_kind() -> Result<()> {
    let cluster = TestCluster::start_control_plane()?;
    let program = xtask::clients::go_program(&cluster.layout, "roundtrip")?;
    let [kubeconfig, policy, log, samples] =
        ["kubeconfig", "policy", "audit", "samples"].map(|name| cluster.config.dir.join(name));
    // The rights of the administrator would end with the first store.
    let mut issue = command(cluster.layout.bin().join(SERVER));
    issue.args(["kubeconfig", "--user=client-go", "--group=system:masters", "--data-dir"]);
    fs::write(&kubeconfig, text(issue.arg(cluster.config.server_data()))?)?;
    let run = |step: &str, file: &Path| {
        text(command(&program).arg(step).arg(file).env("KUBECONFIG", &kubeconfig).env("NO_PROXY", "*"))
    };
    let rules = json!([{"level": "Request", "users": ["client-go"]}]);
    fs::write(
        &policy,
        json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules}).to_string(),
    )?;
    let audit = ["--audit-policy-file".as_ref(), policy.as_ref(), "--audit-log-path".as_ref(), log.as_ref()];
    cluster.restart_server_with(&audit)?;
    let written = run("write", &log)?;
    fs::write(&samples, &written)?;

    cluster.kill(SERVER)?;
    let store = cluster.config.server_data().join("store");
    tokio::runtime::Runtime::new()?.block_on(replace_store(&store, serde_json::from_str(&written)?))?;
    cluster.restart_server_with(&["--controllers=".as_ref(), "--scheduler=false".as_ref()])?;
    run("read", &samples).map(drop)
}

/// Stores what the server has decoded and then refused: many fields exclude each other.
async fn replace_store(dir: &Path, samples: Vec<Value>) -> Result<()> {
    let table = skep_kinds::table();
    let mut ops = Vec::new();
    for sample in samples.iter().filter(|sample| sample["IsStored"] == true) {
        let at = |pointer| sample.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let [group, version, kind] =
            ["/Kind/Group", "/Kind/Version", "/Kind/Kind"].map(|part| at(part).to_owned());
        let kind = GroupVersionKind::new(group, version, kind);
        let row = table.by_kind(&kind).with_context(|| format!("{kind} has no row"))?;
        let mut object = sample["Decoded"].clone();
        if let Some(stored) = &row.stored {
            object = stored.convert.to_stored(vec![object]).await?.remove(0);
        }
        let key = store_key(&row.stored_in(), at("/Decoded/metadata/namespace"), at("/Name"));
        ops.push(Op::Put { key: key.into(), value: Object::canonical(object)? });
    }
    println!("{} samples, of which {} are stored", samples.len(), ops.len());
    ensure!(ops.len() > 4 * 60, "kinds are missing");
    fs::remove_dir_all(dir)?;
    let store = Store::open(Config::new(dir)).await?;
    store.txn(Txn { compare: Vec::new(), ops }).await?;
    store.shutdown().await;
    Ok(())
}
