//! Pods with ClusterTrustBundles and with certificates of their own, which a signer in the test issues.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, CertifiedIssuer, IsCa, KeyPair,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection};
use serde_json::{Value, json};
use skep_tests::{TestCluster, objects};
use xtask::api::condition;

use super::{PODS, run};

const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";
const SIGNER: &str = "example.com/pods";
/// The user annotation from which the signer takes a certificate's DNS name.
const NAME: &str = "example.com/name";

type Authority = CertifiedIssuer<'static, KeyPair>;

#[test]
fn pods_get_trust_bundles_and_certificates() -> Result<()> {
    let cluster = TestCluster::start_nodes(1)?;
    let signer = Signer { cluster: &cluster, authority: authority()? };
    create_bundle(&cluster, "root", "live", &signer.authority.pem())?;
    // These pods wait for timeouts, so the other steps run meanwhile.
    create_pods_that_cannot_start(&cluster)?;
    bundles_are_merged_and_updated(&cluster, &signer.authority.pem())?;
    pods_say_what_they_wait_for(&cluster, &signer)?;
    pods_authenticate_each_other(&cluster, &signer)?;
    the_next_agent_keeps_and_renews_certificates(&cluster, &signer)?;
    assert_eq!(cluster.stop(), Vec::<String>::new());
    Ok(())
}

fn authority() -> Result<Authority> {
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    Ok(CertifiedIssuer::self_signed(parameters, KeyPair::generate()?)?)
}

/// Creates a bundle of the signer; returns its name.
fn create_bundle(cluster: &TestCluster, suffix: &str, stage: &str, pem: &str) -> Result<String> {
    let name = format!("{}:{suffix}", SIGNER.replace('/', ":"));
    let metadata = json!({"name": name, "labels": {"stage": stage}});
    cluster.create(
        BUNDLES,
        &json!({"metadata": metadata, "spec": {"signerName": SIGNER, "trustBundle": pem}}),
    )?;
    Ok(name)
}

/// Creates a pod that has a projected volume for each list of sources, at `/0`, `/1` and so on.
fn create_pod(cluster: &TestCluster, name: &str, volumes: &[Value]) -> Result<()> {
    let mut pod = objects::pod(name, &["sleep"], "Always");
    let numbered = || volumes.iter().enumerate();
    pod["spec"]["securityContext"] = json!({"runAsUser": 1000});
    pod["spec"]["volumes"] = numbered()
        .map(|(n, sources)| json!({"name": format!("v{n}"), "projected": {"sources": sources}}))
        .collect();
    pod["spec"]["containers"][0]["volumeMounts"] =
        numbered().map(|(n, _)| json!({"name": format!("v{n}"), "mountPath": format!("/{n}")})).collect();
    cluster.create(PODS, &pod).map(drop)
}

fn of_signer(path: &str, selector: Value, optional: bool) -> Value {
    json!({"clusterTrustBundle": {"signerName": SIGNER, "labelSelector": selector, "optional": optional, "path": path}})
}

fn stage(stage: &str) -> Value {
    json!({"matchLabels": {"stage": stage}})
}

/// The sources of a pod with a certificate for `NAME.test`, and with the signer's root.
fn identity(name: &str, key_type: &str, seconds: Option<u32>) -> Value {
    let certificate = json!({
        "signerName": SIGNER, "keyType": key_type, "maxExpirationSeconds": seconds, "userAnnotations": {NAME: format!("{name}.test")},
        "credentialBundlePath": "both", "keyPath": "key", "certificateChainPath": "chain",
    });
    json!([{"podCertificate": certificate}, {"clusterTrustBundle": {"name": "example.com:pods:root", "path": "roots"}}])
}

fn read(cluster: &TestCluster, pod: &str, path: &str) -> Result<String> {
    let text = run(cluster, pod, &format!("cat {path}"))?;
    ensure!(!text.starts_with("cat: "), "{text}");
    Ok(text)
}

/// Waits until a file of a running pod meets a condition. Each change of an annotation has the volumes refreshed without the usual interval.
fn wait_file(cluster: &TestCluster, pod: &str, path: &str, meets: impl Fn(&str) -> bool) -> Result<()> {
    let mut round = 0;
    cluster.wait(&format!("a change of {path} in {pod}"), || {
        round += 1;
        let patch = json!({"metadata": {"annotations": {"round": round.to_string()}}});
        cluster.api.merge(&format!("{PODS}/{pod}"), &patch).is_ok()
            && read(cluster, pod, path).is_ok_and(|text| meets(&text))
    })
}

/// The certificates in a text, sorted.
fn certificates(pem: &str) -> Vec<Vec<u8>> {
    let mut all: Vec<_> =
        CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().map(|der| der.to_vec()).collect();
    all.sort();
    all
}

struct Signer<'a> {
    cluster: &'a TestCluster,
    authority: Authority,
}

impl Signer<'_> {
    /// Waits for a request of a pod that has no answer.
    fn request_of(&self, pod: &str) -> Result<Value> {
        let mut found = None;
        self.cluster.wait(&format!("a request of {pod}"), || {
            let is_open = |request: &Value| {
                request["spec"]["podName"] == pod && request["status"]["conditions"].is_null()
            };
            found = self.cluster.api.list(REQUESTS).unwrap_or_default().into_iter().find(is_open);
            found.is_some()
        })?;
        found.context("a request")
    }

    fn answer(&self, request: &Value, kind: &str, reason: &str, mut status: Value) -> Result<()> {
        status["conditions"] = json!([{
            "type": kind, "status": "True", "reason": reason, "message": "by the test",
            "lastTransitionTime": request["metadata"]["creationTimestamp"],
        }]);
        let path = format!("{}/status", path_of(request)?);
        self.cluster.api.merge(&path, &json!({"status": status}))?.success().map(drop)
    }

    /// Issues a certificate for as long as the pod's request permits; returns that time in seconds, and the certificate.
    fn issue(&self, pod: &str) -> Result<(u64, String)> {
        let request = self.request_of(pod)?;
        let spec = &request["spec"];
        let der = STANDARD.decode(spec["stubPKCS10Request"].as_str().context("a PKCS #10 request")?)?;
        let key = CertificateSigningRequestParams::from_der(&der.into())?.public_key;
        let life = spec["maxExpirationSeconds"].as_u64().context("a lifetime")?;
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let times = [0, life / 2, life]
            .map(|after| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(now + after));
        let name = spec["unverifiedUserAnnotations"][NAME].as_str().context("the annotation")?;
        let mut leaf = CertificateParams::new([name.to_owned()])?;
        leaf.distinguished_name.push(rcgen::DnType::CommonName, name);
        (leaf.not_before, leaf.not_after) = (times[0], times[2]);
        let chain = leaf.signed_by(&key, &self.authority)?.pem();
        let [begin, refresh, end] =
            times.map(|at| format!("{}T{:02}:{:02}:{:02}Z", at.date(), at.hour(), at.minute(), at.second()));
        let status = json!({"certificateChain": chain, "notBefore": begin, "beginRefreshAt": refresh, "notAfter": end});
        self.answer(&request, "Issued", "Signed", status)?;
        Ok((life, chain))
    }
}

fn path_of(request: &Value) -> Result<String> {
    Ok(format!("{REQUESTS}/{}", request["metadata"]["name"].as_str().context("a name")?))
}

fn create_pods_that_cannot_start(cluster: &TestCluster) -> Result<()> {
    create_pod(cluster, "unnamed", &[json!([{"clusterTrustBundle": {"name": "missing", "path": "roots"}}])])?;
    create_pod(cluster, "unselected", &[json!([of_signer("roots", stage("none"), false)])])?;
    create_pod(cluster, "denied", &[identity("denied", "ECDSAP521", None)])
}

fn bundles_are_merged_and_updated(cluster: &TestCluster, root: &str) -> Result<()> {
    let [second, plain, later] = [authority()?.pem(), authority()?.pem(), authority()?.pem()];
    create_bundle(cluster, "overlap", "live", &format!("{second}{root}"))?;
    cluster.create(BUNDLES, &json!({"metadata": {"name": "plain"}, "spec": {"trustBundle": plain}}))?;
    let (mut many, mut one_each) = (String::new(), Vec::new());
    for number in 0..110 {
        let pem = authority()?.pem();
        let name = create_bundle(cluster, &format!("n{number}"), "many", &pem)?;
        one_each.push(json!({"clusterTrustBundle": {"name": name, "path": number.to_string()}}));
        many += &pem;
    }
    let by_name = json!([{"clusterTrustBundle": {"name": "plain", "path": "plain"}}]);
    let selected = json!([
        of_signer("live", stage("live"), false),
        of_signer("all", json!({}), false),
        of_signer("next", stage("next"), true),
        of_signer("without-selector", Value::Null, true),
    ]);
    create_pod(cluster, "trusting", &[by_name, selected, one_each.into()])?;
    cluster.wait_pod_ready("trusting")?;
    let each: Vec<String> = (0..110).map(|number| format!("/2/{number}")).collect();
    for (path, expected) in [
        ("/0/plain", plain),
        ("/1/live", format!("{root}{second}")),
        ("/1/all", format!("{root}{second}{many}")),
        ("/1/next", String::new()),
        ("/1/without-selector", String::new()),
        (&each.join(" "), many),
    ] {
        assert_eq!(certificates(&read(cluster, "trusting", path)?), certificates(&expected), "{path}");
    }

    cluster.api.merge(&format!("{BUNDLES}/plain"), &json!({"spec": {"trustBundle": later}}))?.success()?;
    create_bundle(cluster, "next", "next", &later)?;
    for path in ["/0/plain", "/1/next"] {
        wait_file(cluster, "trusting", path, |text| certificates(text) == certificates(&later))?;
    }
    Ok(())
}

fn pods_say_what_they_wait_for(cluster: &TestCluster, signer: &Signer<'_>) -> Result<()> {
    cluster.wait_event("unnamed", "FailedMount", "ClusterTrustBundle \"missing\" not found")?;
    cluster.wait_event("unselected", "FailedMount", "matched zero ClusterTrustBundles")?;
    cluster.wait_event("denied", "FailedMount", &format!("for the signer {SIGNER:?} has no answer"))?;
    cluster.api.delete(&path_of(&signer.request_of("denied")?)?)?.success()?;
    signer.answer(&signer.request_of("denied")?, "Denied", "UnsupportedKeyType", json!({}))?;
    cluster.wait_event("denied", "Denied", "reason=\"UnsupportedKeyType\"")?;
    for name in ["unnamed", "unselected", "denied"] {
        let path = format!("{PODS}/{name}");
        let pod = cluster.read(&path);
        assert_eq!(condition(&pod, "PodReadyToStartContainers"), Some("False"), "{pod}");
        cluster.api.delete(&path)?.success()?;
    }
    Ok(())
}

fn pods_authenticate_each_other(cluster: &TestCluster, signer: &Signer<'_>) -> Result<()> {
    create_pod(cluster, "server", &[identity("server", "ECDSAP256", None)])?;
    create_pod(cluster, "client", &[identity("client", "ED25519", Some(3600))])?;
    let issued = [signer.issue("server")?, signer.issue("client")?];
    for ((name, expected_life), (life, chain)) in
        [("server", 86_400), ("client", 3600)].into_iter().zip(issued)
    {
        cluster.wait_pod_ready(name)?;
        assert_eq!((life, read(cluster, name, "/0/chain")?), (expected_life, chain));
        assert_eq!(read(cluster, name, "/0/both")?, read(cluster, name, "/0/key /0/chain")?);
    }
    assert!(read(cluster, "server", "/proc/mounts")?.contains(" /0 tmpfs ro,"));
    handshake(cluster)
}

/// A handshake of mutual TLS with the files of the pods `server` and `client`.
fn handshake(cluster: &TestCluster) -> Result<()> {
    let credentials = |pod: &str| -> Result<_> {
        let both = read(cluster, pod, "/0/both")?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            certificates(&read(cluster, pod, "/0/roots")?).into_iter().map(Into::into),
        );
        let chain = CertificateDer::pem_slice_iter(both.as_bytes()).collect::<Result<Vec<_>, _>>()?;
        Ok((roots, chain, PrivateKeyDer::from_pem_slice(both.as_bytes())?))
    };
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let (roots, chain, key) = credentials("server")?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build()?;
    let server =
        ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let server = server.with_client_cert_verifier(verifier).with_single_cert(chain, key)?;
    let (roots, chain, key) = credentials("client")?;
    let client = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let client = client.with_root_certificates(roots).with_client_auth_cert(chain, key)?;
    let mut sides: [Connection; 2] = [
        ClientConnection::new(client.into(), "server.test".try_into()?)?.into(),
        ServerConnection::new(server.into())?.into(),
    ];
    for _flight in 0..3 {
        let mut bytes = Vec::new();
        sides[0].write_tls(&mut bytes)?;
        sides[1].read_tls(&mut bytes.as_slice())?;
        sides[1].process_new_packets()?;
        sides.reverse();
    }
    assert!(sides.iter().all(|side| !side.is_handshaking() && side.peer_certificates().is_some()));
    Ok(())
}

fn the_next_agent_keeps_and_renews_certificates(cluster: &TestCluster, signer: &Signer<'_>) -> Result<()> {
    let before = read(cluster, "server", "/0/both")?;
    cluster.kill("skep-agent")?;
    let roots = signer.authority.pem() + &authority()?.pem();
    let root = format!("{BUNDLES}/example.com:pods:root");
    cluster.api.merge(&root, &json!({"spec": {"trustBundle": roots}}))?.success()?;
    cluster.start_agent()?;
    // The other sources of the volume are updated while the signer has not answered.
    wait_file(cluster, "server", "/0/roots", |text| certificates(text) == certificates(&roots))?;
    assert_eq!(read(cluster, "server", "/0/both")?, before);
    for name in ["server", "client"] {
        let key = read(cluster, name, "/0/key")?;
        let (_, chain) = signer.issue(name)?;
        wait_file(cluster, name, "/0/chain", |text| text == chain)?;
        assert_ne!(read(cluster, name, "/0/key")?, key);
        assert_eq!(cluster.wait_pod_ready(name)?["status"]["containerStatuses"][0]["restartCount"], 0);
    }
    handshake(cluster)
}
