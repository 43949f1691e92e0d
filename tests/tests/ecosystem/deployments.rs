//! Traefik, CoreDNS and Argo CD.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_tests::objects;
use xtask::run::{captured, command};

use super::{Lab, definition, reading};

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn traefik_routes_by_ingresses_and_reports_its_address() -> Result<()> {
    let lab = Lab::start()?;
    let read = reading(&["services", "secrets", "nodes", "endpointslices", "ingresses", "ingressclasses"]);
    lab.account(
        "traefik",
        &json!([read, {"apiGroups": ["*"], "resources": ["ingresses/status"], "verbs": ["update"]}]),
    )?;
    let arguments = [
        "--entrypoints.web.address=:8080",
        "--ping.entrypoint=web",
        "--providers.kubernetesingress.ingressendpoint.ip=192.0.2.7",
    ];
    lab.pod("traefik", &arguments, &json!({}), "/ping")?;
    let page = "get --raw /api/v1/namespaces/default/services/traefik:http/proxy/";
    for backend in ["blue", "green"] {
        lab.serve(backend, 1)?;
        let ingress =
            lab.run(&format!("create ingress site --rule=/*={backend}:http --dry-run=client --output=json"))?;
        lab.apply(&serde_json::from_str(&ingress)?)?;
        lab.shows(page, &format!("{backend}-"))?;
    }
    lab.shows("get ingress site --output=jsonpath={.status.loadBalancer.ingress[0].ip}", "192.0.2.7")
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn coredns_takes_over_the_dns_service_and_gives_it_back() -> Result<()> {
    let lab = Lab::start()?;
    lab.account(
        "coredns",
        &json!([reading(&["endpoints", "endpointslices", "namespaces", "pods", "services"])]),
    )?;
    let zone = "health :8080\nkubernetes cluster.local\nhosts {\n192.0.2.9 only.example.org\nfallthrough\n}";
    let port = lab
        .run("--namespace=kube-system get service kube-dns --output=jsonpath={.spec.ports[0].targetPort}")?;
    let files = json!({"Corefile": format!(".:{port} {{\n{zone}\n}}")});
    lab.pod("coredns", &["-conf=/config/Corefile"], &files, "/health")?;
    let web = lab.serve("web", 1)?.replace(":80", "");
    lab.create("/api/v1/namespaces/default/pods", &objects::pod("client", &["sleep"], "Always"))?;
    lab.wait_pod_ready("client")?;
    let resolve = |name: &str| format!("exec client -- /skep-demo resolve {name}");
    // The recipe of docs/dns.md, whose selector needs a pod in the namespace of the Service.
    let mut pod = lab.wait_pod_ready("coredns")?;
    pod["metadata"] = json!({"name": "coredns", "labels": {"k8s-app": "coredns"}});
    lab.run("--namespace=kube-system create serviceaccount coredns")?;
    lab.run("create clusterrolebinding system --clusterrole=coredns --serviceaccount=kube-system:coredns")?;
    lab.create(
        "/api/v1/namespaces/kube-system/configmaps",
        &json!({"metadata": {"name": "coredns"}, "data": files}),
    )?;
    lab.create("/api/v1/namespaces/kube-system/pods", &pod)?;
    lab.run(r#"--namespace=kube-system patch service kube-dns --patch={"spec":{"selector":{"k8s-app":"coredns"}}}"#)?;
    lab.shows(&resolve("only.example.org."), "192.0.2.9")?;
    lab.shows(&resolve("web"), &web)
        .with_context(|| lab.run("--namespace=kube-system logs coredns").unwrap_or_default())?;
    lab.run("--namespace=kube-system delete service kube-dns")?;
    lab.run("--namespace=kube-system delete pod coredns")?;
    lab.shows(&resolve("web"), &web)
}

/// The arguments of kubectl that print the state of Argo CD's application.
pub(super) const APPLICATION: &str = "get application web --output=jsonpath={.status.sync.status},{.status.health.status},{.status.resources[*].kind},{.status.conditions}";

impl Lab {
    pub(super) fn repository(&self) -> PathBuf {
        self.config.dir.join("repository")
    }

    /// Replaces the objects in the repository.
    pub(super) fn commit(&self, objects: &[&Value]) -> Result<()> {
        fs::create_dir_all(self.repository())?;
        fs::write(
            self.repository().join("all.yaml"),
            objects.iter().map(|object| format!("---\n{object}\n")).collect::<String>(),
        )?;
        let steps = "git init -q && git add . && git -c user.name=test -c user.email=test@example.org commit -qm change";
        captured(command("sh").args(["-c", steps]).current_dir(self.repository())).map(drop)
    }

    /// Creates Argo CD's kinds and settings, and the application that applies the repository to a namespace.
    pub(super) fn prepare_argo_cd(&self, namespace: &str) -> Result<()> {
        for kind in ["Application", "AppProject"] {
            self.apply(&definition("argoproj.io", "v1alpha1", kind))?;
        }
        self.run("create configmap argocd-cm --from-literal=timeout.reconciliation=3s --from-literal=timeout.reconciliation.jitter=0s")?;
        self.run("create secret generic argocd-secret --from-literal=server.secretkey=key")?;
        self.run("label configmap/argocd-cm secret/argocd-secret app.kubernetes.io/part-of=argocd")?;
        self.run("wait --for=condition=Established customresourcedefinitions --all")?;
        let object = |kind: &str, name: &str, spec| json!({"apiVersion": "argoproj.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec});
        self.apply(&object(
            "AppProject",
            "default",
            json!({"sourceRepos": ["*"], "destinations": [{"server": "*", "namespace": "*"}]}),
        ))?;
        let spec = json!({
            "project": "default", "syncPolicy": {"automated": {"prune": true, "selfHeal": true}},
            "source": {"repoURL": format!("file://{}", self.repository().display()), "path": "."},
            "destination": {"server": "https://kubernetes.default.svc", "namespace": namespace},
        });
        self.apply(&object("Application", "web", spec)).map(drop)
    }
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn argo_cd_syncs_heals_and_prunes() -> Result<()> {
    let mut lab = Lab::start()?;
    let (deployment, service) = (objects::deployment("web", 2), objects::service("web"));
    lab.commit(&[&deployment, &service])?;
    lab.prepare_argo_cd("default")?;
    let redis =
        lab.on_node(&lab.programs.bin.join("redis-server"), &["--bind", "127.0.0.1", "--save", ""])?;
    lab.background("redis", &redis)?;
    for (name, more) in [
        ("argocd-repo-server", "--revision-cache-expiration=1s"),
        (
            "argocd-application-controller",
            "--repo-server=127.0.0.1:8081 --app-resync=3 --app-resync-jitter=0 --namespace=default",
        ),
    ] {
        let arguments: Vec<&str> = more.split(' ').chain(["--redis=127.0.0.1:6379"]).collect();
        let mut program = lab.on_node(&lab.programs.bin.join("argocd"), &arguments)?;
        program
            .env("ARGOCD_BINARY_NAME", name)
            .env("ARGOCD_FAKE_IN_CLUSTER", "true")
            .env("ARGOCD_GPG_ENABLED", "false");
        lab.background(name, program.env("TMPDIR", &lab.config.dir))?;
    }
    lab.shows(APPLICATION, "Synced,Healthy,Service Deployment,")?;
    lab.run("scale deployment web --replicas=1")?;
    lab.shows("get deployment web --output=jsonpath={.spec.replicas}", "2")?;
    lab.commit(&[&deployment])?;
    lab.shows(APPLICATION, "Synced,Healthy,Deployment,")?;
    assert_eq!(lab.api.get("/api/v1/namespaces/default/services/web")?.status, 404);
    Ok(())
}
