//! Controllers with a real API server in the same process, with the authorization and admission of a cluster.

#[path = "scheduling/mod.rs"]
mod scheduling;

use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::Timestamp;
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};
use skep_admission::BuiltIn;
use skep_apiserver::{ApiServer, Handlers, Limits, Parts, reviews};
use skep_auth::authn::Authn;
use skep_auth::authn::jwt::Keys;
use skep_auth::authz::{Rbac, defaults};
use skep_client::election::{Candidate, release};
use skep_client::pod_cidrs::{self, PodCidrs};
use skep_client::{Client, Collection, DeleteOptions, Informer, Patch, Target, WriteOptions};
use skep_controllers::{
    AccountToken, Authority, Config, Controllers, LoadBalancer, PolicyChecker, Selection,
};
use skep_macros::dyn_async;
use skep_object::certificates::Request;
use skep_object::local_volumes::{self, LocalVolumes};
use skep_object::{Object, Status, load_balancer};
use skep_pki::{Pki, certificate_user};
use skep_registry::cache::Caches;
use skep_registry::hooks::{TxnExtras, TxnHook, WriteRequest};
use skep_registry::request::UserInfo;
use skep_store::{Compare, Store};
use skep_testing::wait;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Timeout for everything that controllers do.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Signer(Pki);

impl Authority for Signer {
    fn token(&self, _: &AccountToken<'_>) -> Result<String, String> {
        Err("tokens are not supported".into())
    }

    fn certificate(
        &self,
        request: &Request,
        usages: &[&str],
        seconds: Option<i64>,
    ) -> Result<String, String> {
        self.0.certify(request, usages, seconds, Timestamp::now()).map_err(|why| why.to_string())
    }

    fn server_names(&self) -> Vec<String> {
        Vec::new()
    }
}

struct Cluster {
    server: Arc<ApiServer>,
    _dir: tempfile::TempDir,
}

/// An API server with the default roles, and all controllers.
async fn start_cluster() -> Cluster {
    start_cluster_with(Handlers::default()).await
}

async fn start_cluster_with(mut handlers: Handlers) -> Cluster {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(skep_store::Config::new(dir.path().join("store"))).await.unwrap();
    let caches = Caches::start(store, skep_kinds::table()).await.unwrap();
    let pki = Pki::open_or_create(&dir.path().join("pki"), Timestamp::now()).unwrap();
    let keys = Arc::new(Keys::from_pkcs8(&pki.service_account_key().unwrap()).unwrap());
    let rbac = Arc::new(Rbac::new(caches.clone()));
    let authn = Arc::new(Authn::new(keys, caches.clone(), rbac.clone()));
    reviews::register(&mut handlers, &authn, &rbac);
    let server = ApiServer::new(Parts {
        caches: caches.clone(),
        authenticator: authn,
        authorizer: rbac.clone(),
        admission: Arc::new(BuiltIn::new(caches, rbac)),
        handlers,
        limits: Limits::default(),
    });
    let cluster = Cluster { server, _dir: dir };
    let root = cluster.client("root", &["system:masters"]);
    for namespace in ["default", "kube-system", "kube-public", "kube-node-lease"] {
        create(&root, &Collection::core("namespaces"), json!({"metadata": {"name": namespace}}))
            .await
            .unwrap();
    }
    for default in defaults::all().unwrap() {
        let mut collection = Collection::of(defaults::GROUP, "v1", default.resource);
        collection.namespace = default.object["metadata"]["namespace"].as_str().map(Into::into);
        create(&root, &collection, default.object).await.unwrap();
    }
    let settings = json!({"metadata": {"name": "skep-config"}});
    create(&root, &Collection::core("configmaps").within("kube-system"), settings).await.unwrap();
    let clients = cluster.server.clone();
    let client_for = move |name: &'static str| {
        let (user, groups): (_, &[&str]) = match name {
            "kube-controller-manager" => ("system:kube-controller-manager".to_owned(), &[]),
            name => (format!("system:serviceaccount:kube-system:{name}"), &["system:serviceaccounts"]),
        };
        clients.local_client(UserInfo::new(user, groups))
    };
    let config = Config {
        cluster_cidr: "10.244.0.0/16".into(),
        node_cidr_masks: (24, 64),
        root_ca: pki.ca_pem().to_owned(),
        cluster_dns: None,
        autoscaler_period: Duration::from_secs(15),
        max_finished_pods: 12_500,
        load_balancer: LoadBalancer::Nodes,
        uses_pools: true,
        server_addresses: Vec::new(),
        local_volumes: true,
        authority: Arc::new(Signer(pki)),
        resources: watch::channel(Vec::new()).1,
        undiscovered: watch::channel(Vec::new()).1,
        served_definitions: watch::channel(0).1,
        selection: Selection::default(),
        policy_checker: PolicyChecker::new(|_| Vec::new()),
    };
    let controllers = Controllers::prepare(Arc::new(client_for), config).await;
    controllers.start_own();
    controllers.start().await;
    cluster
}

impl Cluster {
    fn client(&self, user: &str, groups: &[&str]) -> Arc<dyn Client> {
        self.server.local_client(UserInfo::new(user, groups))
    }

    fn start_scheduler(&self) {
        let client = self.client("system:kube-scheduler", &[]);
        let selectors = Arc::new(skep_cel::DeviceRules);
        tokio::spawn(skep_scheduler::run(client, Arc::default(), selectors, std::future::ready(())));
    }
}

async fn create(client: &Arc<dyn Client>, to: &Collection, body: Value) -> Result<Arc<Object>, Status> {
    client.create(to, body, &WriteOptions::default()).await
}

/// Waits until a cluster-scoped object meets a condition.
async fn wait_for(view: &Informer, name: &str, meets: impl Fn(&Value) -> bool) -> Value {
    let mut changes = view.subscribe();
    let found = async {
        while let Some(change) = changes.recv().await {
            let new = change.new.filter(|object| &*object.meta().name == name).map(|object| object.value());
            if let Some(tree) = new.filter(&meets) {
                return tree;
            }
        }
        panic!("the informer stopped before {name} met the condition");
    };
    tokio::time::timeout(TIMEOUT, found)
        .await
        .unwrap_or_else(|_| panic!("timeout waiting for {name}: {:#}", view.get("", name).unwrap().value()))
}

fn requests() -> Collection {
    Collection::of("certificates.k8s.io", "v1", "certificatesigningrequests")
}

/// A CertificateSigningRequest for a new key.
fn request(name: &str, signer: &str, (cn, o): (&str, &str), names: &[&str], usage: &str) -> Value {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = rcgen::CertificateParams::new(names).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::OrganizationName, o);
    params.distinguished_name.push(rcgen::DnType::CommonName, cn);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = params.serialize_request(&key).unwrap().pem().unwrap();
    json!({"metadata": {"name": name}, "spec": {"request": STANDARD.encode(pem),
        "signerName": format!("kubernetes.io/{signer}"), "usages": ["digital signature", usage]}})
}

fn is_issued(request: &Value) -> bool {
    request["status"]["certificate"].as_str().is_some_and(|text| !text.is_empty())
}

/// The user of an issued certificate, without the id of the certificate.
fn user(request: &Value) -> UserInfo {
    let pem = STANDARD.decode(request["status"]["certificate"].as_str().unwrap()).unwrap();
    let user = certificate_user(&CertificateDer::from_pem_slice(&pem).unwrap()).unwrap();
    UserInfo { extra: Default::default(), ..user }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_of_nodes_are_renewed_automatically() {
    let cluster = start_cluster().await;
    let node = cluster.client("system:node:n1", &["system:nodes", "system:authenticated"]);
    let view = Informer::all(cluster.client("root", &["system:masters"]), requests());

    // The Node object gets its addresses only after the request.
    let of_node = ("system:node:n1", "system:nodes");
    let serving = request("serving", "kubelet-serving", of_node, &["n1", "10.0.0.1"], "server auth");
    create(&node, &requests(), serving).await.unwrap();
    create(&node, &Collection::core("nodes"), json!({"metadata": {"name": "n1"}})).await.unwrap();
    let client = request("client", "kube-apiserver-client-kubelet", of_node, &[], "client auth");
    create(&node, &requests(), client).await.unwrap();
    let of_dns = ("skep:dns:n1", "skep:dns");
    create(&node, &requests(), request("dns", "kube-apiserver-client", of_dns, &[], "client auth"))
        .await
        .unwrap();
    let other = ("skep:dns:n2", "skep:dns");
    create(&node, &requests(), request("other", "kube-apiserver-client", other, &[], "client auth"))
        .await
        .unwrap();

    let issued = wait_for(&view, "client", is_issued).await;
    assert_eq!(user(&issued), UserInfo::new("system:node:n1", &["system:nodes"]));
    let issued = wait_for(&view, "dns", is_issued).await;
    assert_eq!(user(&issued), UserInfo::new("skep:dns:n1", &["skep:dns"]));
    assert_eq!(view.get("", "serving").unwrap().value()["status"], json!({}), "approved without an address");

    let status =
        Patch::Merge(json!({"status": {"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}]}}));
    let target = Collection::core("nodes").object("n1").sub("status");
    node.patch(&target, &status, &WriteOptions::default()).await.unwrap();
    let issued = wait_for(&view, "serving", is_issued).await;
    assert_eq!(user(&issued).name, "system:node:n1");
    // Requested before the serving certificate was issued, but for another node.
    assert_eq!(view.get("", "other").unwrap().value()["status"], json!({}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_does_not_give_the_identity_of_a_ready_node() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    let view = Informer::all(root.clone(), requests());
    add_node(&root, "n1").await;
    let groups = ["system:bootstrappers:kubeadm:default-node-token", "system:authenticated"];
    let machine = cluster.client("system:bootstrap:abcdef", &groups);
    for (name, expected) in [("n2", "Approved"), ("n1", "Denied")] {
        let subject = format!("system:node:{name}");
        let body =
            request(name, "kube-apiserver-client-kubelet", (&subject, "system:nodes"), &[], "client auth");
        create(&machine, &requests(), body).await.unwrap();
        let decided = wait_for(&view, name, |tree| tree["status"]["conditions"][0].is_object()).await;
        assert_eq!(decided["status"]["conditions"][0]["type"], expected, "{decided}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_choose_its_pod_ranges() {
    let cluster = start_cluster().await;
    let node = cluster.client("system:node:n1", &["system:nodes", "system:authenticated"]);
    let nodes = Collection::core("nodes");
    let view = Informer::all(cluster.client("root", &["system:masters"]), nodes.clone());
    for spec in [json!({"podCIDR": "10.244.7.0/24"}), json!({"podCIDRs": ["10.244.7.0/24"]})] {
        let refused =
            create(&node, &nodes, json!({"metadata": {"name": "n1"}, "spec": spec})).await.unwrap_err();
        assert!(refused.code == 403 && refused.message.contains("the cluster allocates them"), "{refused}");
    }
    create(&node, &nodes, json!({"metadata": {"name": "n1"}})).await.unwrap();
    wait_for(&view, "n1", |tree| tree["spec"]["podCIDR"].is_string()).await;
    let patch =
        async |body| node.patch(&nodes.object("n1"), &Patch::Merge(body), &WriteOptions::default()).await;
    patch(json!({"metadata": {"annotations": {"a": "b"}}})).await.unwrap();
    assert_eq!(patch(json!({"spec": {"podCIDR": "10.244.7.0/24"}})).await.unwrap_err().code, 403);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_get_pod_cidrs_from_an_added_range() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    let (nodes, maps) = (Collection::core("nodes"), Collection::core("configmaps").within("kube-system"));
    let (node_view, map_view) =
        (Informer::all(root.clone(), nodes.clone()), Informer::all(root.clone(), maps.clone()));
    let (dir, first) = (tempfile::tempdir().unwrap(), vec!["10.244.0.0/16".parse().unwrap()]);
    let agent = cluster.client("system:node:n1", &["system:nodes"]);
    let mut followed = PodCidrs::follow(root.clone(), first.clone(), dir.path());
    let reviews = Collection::of("authorization.k8s.io", "v1", "subjectaccessreviews");
    for group in ["system:nodes", "skep:dns"] {
        for name in ["skep-config", "other", ""] {
            let watch =
                json!({"verb": "watch", "resource": "configmaps", "namespace": "kube-system", "name": name});
            let spec = json!({"user": "system:node:n1", "groups": [group], "resourceAttributes": watch});
            let review = create(&root, &reviews, json!({"spec": spec})).await.unwrap().value();
            assert_eq!(review["status"]["allowed"] == true, name == "skep-config", "{group} {name:?}");
        }
    }

    let large = json!({"metadata": {"name": "large"}, "spec": {"podCIDR": "10.244.0.0/16"}});
    create(&root, &nodes, large).await.unwrap();
    create(&root, &nodes, json!({"metadata": {"name": "n1"}})).await.unwrap();
    let map = wait_for(&map_view, "skep-config", |map| pod_cidrs::shortage(map).is_some()).await;
    assert!(pod_cidrs::shortage(&map).unwrap().contains(pod_cidrs::ADDED), "{map}");

    let (target, options) = (maps.object("skep-config"), WriteOptions::default());
    let add = Patch::Merge(json!({"data": {pod_cidrs::ADDED: "10.128.0.0/11"}}));
    assert_eq!(agent.patch(&target, &add, &options).await.unwrap_err().code, 403);
    root.patch(&target, &add, &options).await.unwrap();
    wait_for(&node_view, "n1", |node| node["spec"]["podCIDR"] == "10.128.0.0/24").await;
    let is_solved = |map: &Value| !pod_cidrs::added(map).is_empty() && pod_cidrs::shortage(map).is_none();
    wait_for(&map_view, "skep-config", is_solved).await;
    tokio::time::timeout(TIMEOUT, followed.changed()).await.unwrap();
    assert_eq!(format!("{:?}", followed.all()), "[10.244.0.0/16, 10.128.0.0/11]");
    assert_eq!(PodCidrs::stored(&first, dir.path()), followed.all());
}

/// A ready node without an agent.
async fn add_node(root: &Arc<dyn Client>, name: &str) {
    let amounts = json!({"cpu": "8", "memory": "8Gi", "pods": "110"});
    let node = json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}});
    create(root, &Collection::core("nodes"), node).await.unwrap();
    let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": Timestamp::now().to_string()});
    let status = json!({"status": {"capacity": amounts, "allocatable": amounts, "conditions": [ready]}});
    let target = Collection::core("nodes").object(name).sub("status");
    root.patch(&target, &Patch::Merge(status), &WriteOptions::default()).await.unwrap();
}

/// The ServiceAccount of pods.
async fn add_account(root: &Arc<dyn Client>) {
    let account = json!({"metadata": {"name": "default"}});
    let accounts = Collection::core("serviceaccounts").within("default");
    // The controller may have created it already.
    let created = create(root, &accounts, account).await;
    assert!(created.is_ok() || created.is_err_and(|status| status.is_already_exists()));
}

/// A local volume of a node.
async fn add_volume(root: &Arc<dyn Client>, name: &str, node: &str) {
    let here = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [node]});
    let volume = json!({"metadata": {"name": name}, "spec": {
        "storageClassName": "local", "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
        "persistentVolumeReclaimPolicy": "Retain", "local": {"path": "/mnt"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}}}});
    create(root, &Collection::core("persistentvolumes"), volume).await.unwrap();
}

/// A pod with this number of PersistentVolumeClaims.
async fn add_pod(root: &Arc<dyn Client>, name: &str, claims: usize) {
    let mut volumes = Vec::new();
    for number in 0..claims {
        let claim = format!("{name}-{number}");
        let body = json!({"metadata": {"name": claim}, "spec": {"storageClassName": "local",
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        create(root, &Collection::core("persistentvolumeclaims").within("default"), body).await.unwrap();
        volumes.push(json!({"name": format!("v{number}"), "persistentVolumeClaim": {"claimName": claim}}));
    }
    let containers = json!([{"name": "c", "image": "i"}]);
    let body = json!({"metadata": {"name": name}, "spec": {"containers": containers, "volumes": volumes,
        "automountServiceAccountToken": false}});
    create(root, &Collection::core("pods").within("default"), body).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_are_scheduled_to_nodes_with_enough_local_volumes() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    cluster.start_scheduler();
    add_account(&root).await;
    let class = json!({"metadata": {"name": "local"}, "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer"});
    create(&root, &Collection::of("storage.k8s.io", "v1", "storageclasses"), class).await.unwrap();
    for (node, volumes) in [("a", 1), ("b", 1), ("c", 1), ("d", 2)] {
        add_node(&root, node).await;
        for number in 0..volumes {
            add_volume(&root, &format!("{node}{number}"), node).await;
        }
    }
    let volumes = Informer::all(root.clone(), Collection::core("persistentvolumes"));
    for volume in ["a0", "b0", "c0", "d0", "d1"] {
        wait_for(&volumes, volume, |volume| volume["status"]["phase"] == "Available").await;
    }
    let pods = Informer::all(root.clone(), Collection::core("pods"));
    let placed = |pod: &Value| pod["spec"]["nodeName"].as_str().is_some_and(|node| !node.is_empty());
    add_pod(&root, "two", 2).await;
    assert_eq!(wait_for(&pods, "two", placed).await["spec"]["nodeName"], "d");
    for pod in ["x", "y", "z"] {
        add_pod(&root, pod, 1).await;
    }
    let mut nodes = Vec::new();
    for pod in ["x", "y", "z"] {
        nodes.push(wait_for(&pods, pod, placed).await["spec"]["nodeName"].as_str().unwrap().to_owned());
    }
    nodes.sort_unstable();
    assert_eq!(nodes, ["a", "b", "c"]);
}

/// Lets all transactions that bind pods fail while it is set, as if others changed the pods at the same time.
struct BindingConflicts(AtomicBool);

#[dyn_async]
impl TxnHook for BindingConflicts {
    async fn extra_ops(
        &self,
        request: &WriteRequest<'_>,
        _: Option<&mut Value>,
        _: Option<&Object>,
        _: u32,
    ) -> Result<TxnExtras, Status> {
        let fails = request.subresource == "binding" && self.0.load(Ordering::Relaxed);
        let compare = fails.then(|| Compare::Exists("/missing".into())).into_iter().collect();
        Ok(TxnExtras { compare, ops: Vec::new() })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_is_bound_after_others_have_changed_it_too_often() {
    let conflicts = Arc::new(BindingConflicts(true.into()));
    let mut handlers = Handlers::default();
    handlers.txn_hook("", "pods", conflicts.clone());
    let cluster = start_cluster_with(handlers).await;
    let root = cluster.client("root", &["system:masters"]);
    cluster.start_scheduler();
    add_account(&root).await;
    add_node(&root, "a").await;
    let pods = Informer::all(root.clone(), Collection::core("pods"));
    add_pod(&root, "p", 0).await;
    let has_failed = |pod: &Value| pod["status"]["conditions"][0]["reason"] == "SchedulerError";
    wait_for(&pods, "p", has_failed).await;
    conflicts.0.store(false, Ordering::Relaxed);
    wait_for(&pods, "p", |pod| pod["spec"]["nodeName"] == "a").await;
}

/// Offers local volumes as the agent of a node does, and carries out all requests at once.
async fn serve_local_volumes(agent: Arc<dyn Client>, name: &'static str, free: &str) {
    let target = Collection::core("nodes").object(name);
    let state =
        LocalVolumes { path: "/v".to_owned(), free: free.to_owned(), ..LocalVolumes::default() }.render();
    let state = Patch::Merge(json!({"metadata": {"annotations": {local_volumes::STATE: state}}}));
    agent.patch(&target, &state, &WriteOptions::default()).await.unwrap();
    let view = Informer::all(agent.clone(), Collection::core("nodes"));
    tokio::spawn(async move {
        let mut changes = view.subscribe();
        while let Some(change) = changes.recv().await {
            let Some(node) = change.new.filter(|node| &*node.meta().name == name) else { continue };
            if local_volumes::read_requests(&node.value()).is_empty() {
                continue;
            }
            let done = json!({"metadata": {"resourceVersion": node.revision().to_string(),
                "annotations": {local_volumes::REQUESTS: null}}});
            // After a conflict, the next change has the requests again.
            drop(agent.patch(&target, &Patch::Merge(done), &WriteOptions::default()).await);
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_gets_a_local_volume_on_a_node_with_enough_space() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    cluster.start_scheduler();
    add_account(&root).await;
    for (node, free) in [("small", "1Gi"), ("large", "9Gi")] {
        add_node(&root, node).await;
        let agent = cluster.client(&format!("system:node:{node}"), &["system:nodes", "system:authenticated"]);
        serve_local_volumes(agent, node, free).await;
    }
    let claims = Collection::core("persistentvolumeclaims").within("default");
    // Without a class: it gets the default one, also if that is created later.
    let claim = json!({"metadata": {"name": "data"}, "spec": {"accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "5Gi"}}}});
    let claim = create(&root, &claims, claim).await.unwrap();
    let pods = Collection::core("pods").within("default");
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}], "automountServiceAccountToken": false}});
    create(&root, &pods, pod).await.unwrap();

    let placed = |pod: &Value| pod["spec"]["nodeName"].as_str().is_some_and(|node| !node.is_empty());
    let view = Informer::all(root.clone(), Collection::core("pods"));
    assert_eq!(wait_for(&view, "p", placed).await["spec"]["nodeName"], "large");
    let name = format!("pvc-{}", claim.meta().uid);
    let view = Informer::all(root.clone(), Collection::core("persistentvolumes"));
    let volume = wait_for(&view, &name, |volume| volume["status"]["phase"] == "Bound").await;
    assert_eq!(volume["spec"]["local"]["path"], format!("/v/{name}"));

    let at_once = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    root.delete(&pods.object("p"), &at_once).await.unwrap();
    root.delete(&claims.object("data"), &DeleteOptions::default()).await.unwrap();
    wait_for(&view, &name, |volume| volume["metadata"]["annotations"][local_volumes::KEPT_UNTIL].is_string())
        .await;
    root.delete(&Collection::core("persistentvolumes").object(&name), &DeleteOptions::default())
        .await
        .unwrap();
    wait::until("the volume is purged", async || view.get("", &name).is_none()).await;
}

/// A pod with a claim from the template `gpu`.
async fn add_pod_with_device(root: &Arc<dyn Client>, name: &str) {
    let container = json!({"name": "c", "image": "i", "resources": {"claims": [{"name": "gpu"}]}});
    let claims = json!([{"name": "gpu", "resourceClaimTemplateName": "gpu"}]);
    let spec =
        json!({"containers": [container], "resourceClaims": claims, "automountServiceAccountToken": false});
    let body = json!({"metadata": {"name": name}, "spec": spec});
    create(root, &Collection::core("pods").within("default"), body).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_device_belongs_to_one_pod_until_that_is_gone() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    cluster.start_scheduler();
    add_account(&root).await;
    let of = |plural| Collection::of("resource.k8s.io", "v1", plural);
    let selector = json!({"cel": {"expression": "device.attributes['gpu.example.com'].model == 'good'"}});
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"selectors": [selector]}});
    create(&root, &of("deviceclasses"), class).await.unwrap();
    let request = json!({"name": "one", "exactly": {"deviceClassName": "gpu"}});
    let template =
        json!({"metadata": {"name": "gpu"}, "spec": {"spec": {"devices": {"requests": [request]}}}});
    create(&root, &of("resourceclaimtemplates").within("default"), template).await.unwrap();
    for node in ["a", "b"] {
        add_node(&root, node).await;
        let device = |model: &str| json!({"name": model, "attributes": {"model": {"string": model}}});
        let slice = json!({"metadata": {"name": node}, "spec": {"driver": "gpu.example.com", "nodeName": node,
            "pool": {"name": node, "generation": 1, "resourceSliceCount": 1}, "devices": [device("bad"), device("good")]}});
        create(&root, &of("resourceslices"), slice).await.unwrap();
    }
    let pods = Informer::all(root.clone(), Collection::core("pods"));
    let node = |pod: &Value| pod["spec"]["nodeName"].as_str().unwrap_or_default().to_owned();
    let placed = |pod: &Value| !node(pod).is_empty();
    let mut nodes = Vec::new();
    for name in ["x", "y"] {
        add_pod_with_device(&root, name).await;
        nodes.push(node(&wait_for(&pods, name, placed).await));
    }
    assert_ne!(nodes[0], nodes[1]);

    add_pod_with_device(&root, "z").await;
    let waits = |pod: &Value| pod["status"]["conditions"][0]["reason"] == "Unschedulable";
    let waiting = wait_for(&pods, "z", waits).await;
    let message = waiting["status"]["conditions"][0]["message"].as_str().unwrap();
    assert!(message.starts_with("0/2 nodes are available: 2 cannot allocate all claims."), "{message}");
    let now = DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::default() };
    root.delete(&Collection::core("pods").item("default", "x"), &now).await.unwrap();
    let last = wait_for(&pods, "z", placed).await;
    assert_eq!(node(&last), nodes[0]);
    let claim = last["status"]["resourceClaimStatuses"][0]["resourceClaimName"].as_str().unwrap();
    let claim = root.get(&of("resourceclaims").item("default", claim)).await.unwrap().value();
    assert_eq!(claim["status"]["allocation"]["devices"]["results"][0]["device"], "good");
    assert_eq!(claim["status"]["reservedFor"][0]["name"], "z");

    // The claim of a pod that has ended is deleted, and not created again.
    let claims = Informer::all(root.clone(), of("resourceclaims"));
    let mut changes = claims.subscribe();
    let ended = Patch::Merge(json!({"status": {"phase": "Succeeded"}}));
    let target = Collection::core("pods").item("default", "y").sub("status");
    root.patch(&target, &ended, &WriteOptions::default()).await.unwrap();
    let deleted = async { while changes.recv().await.is_some_and(|change| change.new.is_some()) {} };
    tokio::time::timeout(TIMEOUT, deleted).await.expect("the claim is deleted");
    let next = tokio::time::timeout(Duration::from_millis(300), changes.recv()).await;
    assert!(next.is_err(), "{next:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_join_at_once_get_different_pod_cidrs() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    let nodes = Collection::core("nodes");
    let theirs = json!({"podCIDR": "10.244.3.0/24", "podCIDRs": ["10.244.3.0/24"]});
    create(&root, &nodes, json!({"metadata": {"name": "theirs"}, "spec": theirs})).await.unwrap();
    let names: Vec<String> = (0..255).map(|number| format!("n{number}")).collect();
    for name in &names {
        create(&root, &nodes, json!({"metadata": {"name": name}})).await.unwrap();
    }
    let view = Informer::all(root, nodes);
    let mut ranges = std::collections::BTreeSet::from(["10.244.3.0/24".to_owned()]);
    for name in &names {
        let node = wait_for(&view, name, |node| node["spec"]["podCIDR"].is_string()).await;
        ranges.insert(node["spec"]["podCIDR"].as_str().unwrap().to_owned());
    }
    assert_eq!(ranges.len(), 256, "the whole of 10.244.0.0/16, each range once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn addresses_of_other_load_balancers_stay() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    add_node(&root, "a").await;
    let patch = async |target: &Target, body: Value| {
        root.patch(target, &Patch::Merge(body), &WriteOptions::default()).await.unwrap();
    };
    let node = Collection::core("nodes").object("a");
    let is_asked = |node: &Value| load_balancer::read_ports(node).is_some();
    wait_for(&Informer::all(root.clone(), Collection::core("nodes")), "a", is_asked).await;
    let ports = r#"{"80/TCP":"free","81/TCP":"free"}"#;
    patch(&node, json!({"metadata": {"annotations": {load_balancer::PORTS: ports}}})).await;
    let addresses = json!([{"type": "InternalIP", "address": "192.0.2.1"}]);
    patch(&node.sub("status"), json!({"status": {"addresses": addresses}})).await;
    let services = Collection::core("services").within("default");
    let service = |name: &str, number: u16| {
        let ip = format!("10.96.0.{number}");
        json!({"metadata": {"name": name}, "spec": {"type": "LoadBalancer", "clusterIP": ip, "clusterIPs": [ip],
            "ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"], "ports": [{"port": number, "nodePort": 30000 + number}]}})
    };
    create(&root, &services, service("web", 80)).await.unwrap();
    let view = Informer::all(root.clone(), Collection::core("services"));
    let ip = |service: &Value| service["status"]["loadBalancer"]["ingress"][0]["ip"].clone();
    wait_for(&view, "web", |service| ip(service) == "192.0.2.1").await;

    let excluded = "node.kubernetes.io/exclude-from-external-load-balancers";
    patch(&node, json!({"metadata": {"labels": {excluded: ""}}})).await;
    wait_for(&view, "web", |service| ip(service).is_null()).await;
    let theirs = json!({"status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.1"}]}}});
    patch(&services.object("web").sub("status"), theirs).await;
    patch(&node, json!({"metadata": {"labels": {excluded: null}}})).await;
    create(&root, &services, service("later", 81)).await.unwrap();
    wait_for(&view, "later", |service| ip(service) == "192.0.2.1").await;
    let web = root.get(&services.object("web")).await.unwrap().value();
    assert_eq!(ip(&web), "203.0.113.1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_address_of_a_pool_goes_to_the_next_service_when_the_first_changes_its_type() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    let pools = Collection::of("network.skep.dev", "v1", "addresspools");
    let pool = |address: &str| json!({"metadata": {"name": "p"}, "spec": {"addresses": [address]}});
    let refused = create(&root, &pools, pool("192.0.2.9-192.0.2.1")).await.unwrap_err();
    assert!(refused.to_string().contains("must begin with the lower address"), "{refused}");
    create(&root, &pools, pool("192.0.2.9")).await.unwrap();
    let services = Collection::core("services").within("default");
    let service = |name: &str, number: u16| {
        let ip = format!("10.96.0.{number}");
        json!({"metadata": {"name": name, "annotations": {"metallb.io/address-pool": "p"}}, "spec": {
            "type": "LoadBalancer", "clusterIP": ip, "clusterIPs": [ip], "ipFamilyPolicy": "SingleStack",
            "ipFamilies": ["IPv4"], "ports": [{"port": 443, "nodePort": 30000 + number}]}})
    };
    let view = Informer::all(root.clone(), Collection::core("services"));
    let has_address = |service: &Value| service["status"]["loadBalancer"]["ingress"][0]["ip"] == "192.0.2.9";
    create(&root, &services, service("first", 1)).await.unwrap();
    wait_for(&view, "first", has_address).await;
    let is_full = |pool: &Value| pool["status"] == json!({"assigned": 1, "available": 0});
    wait_for(&Informer::all(root.clone(), pools), "p", is_full).await;
    create(&root, &services, service("second", 2)).await.unwrap();
    let node_port = Patch::Merge(json!({"spec": {"type": "NodePort"}}));
    root.patch(&services.object("first"), &node_port, &WriteOptions::default()).await.unwrap();
    wait_for(&view, "second", has_address).await;
}

/// Takes the lease as another program.
async fn hold(client: &Arc<dyn Client>, name: &str, seconds: u32) -> Arc<Object> {
    let leases = Collection::of("coordination.k8s.io", "v1", "leases").within("kube-system");
    let spec = json!({"spec": {"holderIdentity": "upstream", "leaseDurationSeconds": seconds}});
    client
        .patch(&leases.object(name.to_owned()), &Patch::Merge(spec), &WriteOptions::default())
        .await
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_programs_never_hold_the_leader_lease_at_once() {
    let cluster = start_cluster().await;
    let root = cluster.client("root", &["system:masters"]);
    let leases = Collection::of("coordination.k8s.io", "v1", "leases").within("kube-system");
    let view = Informer::all(root.clone(), leases.clone());
    create(&root, &leases, json!({"metadata": {"name": "kube-scheduler"}})).await.unwrap();
    hold(&root, "kube-scheduler", 3600).await;

    let candidate = Candidate::start(root.clone(), "kube-scheduler", "skep-server");
    let guarded = candidate.guard(root.clone());
    let body = || json!({"metadata": {"generateName": "c-"}});
    let maps = Collection::core("configmaps").within("default");
    assert!(create(&guarded, &maps, body()).await.unwrap_err().message.contains("leader lease"));
    let early = tokio::time::timeout(Duration::from_millis(300), candidate.elected()).await;
    assert!(early.is_err(), "elected while another program holds the lease");

    // The other program ends and gives up its lease.
    let free = Patch::Merge(json!({"spec": {"holderIdentity": null, "leaseDurationSeconds": 1}}));
    root.patch(&leases.object("kube-scheduler"), &free, &WriteOptions::default()).await.unwrap();
    tokio::time::timeout(TIMEOUT, candidate.elected()).await.expect("elected");
    create(&guarded, &maps, body()).await.unwrap();
    let held = |tree: &Value| tree["spec"]["holderIdentity"] == "skep-server";
    wait_for(&view, "kube-scheduler", held).await;

    // The lease is lost, for instance after this machine was suspended.
    hold(&root, "kube-scheduler", 3600).await;
    wait::until("writes fail without the lease", async || create(&guarded, &maps, body()).await.is_err())
        .await;

    hold(&root, "kube-scheduler", 1).await;
    tokio::time::timeout(TIMEOUT, candidate.elected()).await.expect("elected after the lease expired");
    release(&root, "kube-scheduler", "skep-server").await.unwrap();
    let lease = root.get(&leases.object("kube-scheduler")).await.unwrap().value();
    assert!(lease["spec"].get("holderIdentity").is_none(), "{lease}");
}
