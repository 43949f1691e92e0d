//! Traefik, CoreDNS and Argo CD.

use std::fs;

use anyhow::{Context, Result};
use serde_json::json;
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
    // The recipe of docs/add-ons.md, whose selector needs a pod in the namespace of the Service.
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

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn argo_cd_syncs_heals_and_prunes() -> Result<()> {
    let mut lab = Lab::start()?;
    let repository = lab.config.dir.join("repository");
    let commit = |objects: &[&serde_json::Value]| {
        fs::create_dir_all(&repository)?;
        fs::write(
            repository.join("all.yaml"),
            objects.iter().map(|object| format!("---\n{object}\n")).collect::<String>(),
        )?;
        let steps = "git init -q && git add . && git -c user.name=test -c user.email=test@example.org commit -qm change";
        captured(command("sh").args(["-c", steps]).current_dir(&repository))
    };
    let (deployment, service) = (objects::deployment("web", 2), objects::service("web"));
    commit(&[&deployment, &service])?;
    for kind in ["Application", "AppProject"] {
        lab.apply(&definition("argoproj.io", "v1alpha1", kind))?;
    }
    lab.run("create configmap argocd-cm --from-literal=timeout.reconciliation=3s --from-literal=timeout.reconciliation.jitter=0s")?;
    lab.run("create secret generic argocd-secret --from-literal=server.secretkey=key")?;
    lab.run("label configmap/argocd-cm secret/argocd-secret app.kubernetes.io/part-of=argocd")?;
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
    let object = |kind: &str, name: &str, spec| json!({"apiVersion": "argoproj.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec});
    lab.apply(&object(
        "AppProject",
        "default",
        json!({"sourceRepos": ["*"], "destinations": [{"server": "*", "namespace": "*"}]}),
    ))?;
    let spec = json!({
        "project": "default", "syncPolicy": {"automated": {"prune": true, "selfHeal": true}},
        "source": {"repoURL": format!("file://{}", repository.display()), "path": "."},
        "destination": {"server": "https://kubernetes.default.svc", "namespace": "default"},
    });
    lab.apply(&object("Application", "web", spec))?;
    let state = "get application web --output=jsonpath={.status.sync.status},{.status.health.status},{.status.resources[*].kind},{.status.conditions}";
    lab.shows(state, "Synced,Healthy,Service Deployment,")?;
    lab.run("scale deployment web --replicas=1")?;
    lab.shows("get deployment web --output=jsonpath={.spec.replicas}", "2")?;
    commit(&[&deployment])?;
    lab.shows(state, "Synced,Healthy,Deployment,")?;
    assert_eq!(lab.api.get("/api/v1/namespaces/default/services/web")?.status, 404);
    Ok(())
}
