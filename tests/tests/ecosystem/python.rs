//! Programs on the Python client: its own tests, an operator of kopf, and Ansible.

use std::fs;

use anyhow::Result;
use serde_json::json;
use xtask::conformance::images;
use xtask::oci::{Files, Image, write_archive};
use xtask::run::passthrough;

use super::{Lab, definition, given_folder, reading};

/// Names a checkout of the Python client.
const CLIENT_SOURCE: &str = "SKEP_PYTHON_CLIENT";
/// Tests of the client that fail with kube-apiserver, too.
const FAIL_UPSTREAM: &[&str] = &[
    // These ask for `apiextensions.k8s.io/v1beta1`; the second name matches two tests.
    "test_cluster_custom_resources",
    "namespaced_custom_resources",
    "test_cache_decoder_resource_and_subresource",
    // It needs no cluster but a proxy, which `NO_PROXY` turns off.
    "test_without_proxy_ssl_context_fails",
];

impl Lab {
    /// Serves `busybox`, `python` and `nginx` as Docker Hub would.
    fn serve_images(&self) -> Result<()> {
        let mut archives = Vec::new();
        for (name, program) in [("busybox", "sh"), ("python", "python"), ("nginx", "nginx")] {
            let (reference, archive) =
                (format!("docker.io/library/{name}:latest"), self.config.dir.join(format!("{name}.tar")));
            let files = Files::Tree(&self.programs.image);
            let image = Image {
                reference: &reference,
                files,
                entrypoint: &[],
                cmd: &[program],
                user: "",
                path: "/usr/sbin:/usr/bin:/bin",
            };
            write_archive(&image, fs::File::create(&archive)?)?;
            archives.push(archive);
        }
        images::serve(&self.config, &archives)
    }
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn the_python_client_passes_its_own_tests() -> Result<()> {
    let needs = format!("a checkout of the client in {CLIENT_SOURCE}: PyPI lacks `kubernetes/e2e_test`");
    let source = given_folder(CLIENT_SOURCE, &needs);
    let lab = Lab::start()?;
    lab.serve_images()?;
    let others = FAIL_UPSTREAM.iter().map(|test| format!("not {test}")).collect::<Vec<_>>().join(" and ");
    let options =
        ["-m", "pytest", "-p", "no:cacheprovider", "--tb=short", "--disable-warnings", "-k", &others];
    let dynamic = ["kubernetes.dynamic.test_client", "kubernetes.dynamic.test_discovery"];
    let (tests, modules) = match source {
        Some(source) => (&["kubernetes.e2e_test"][..], source),
        None => (&["-p", "published"][..], lab.file("")),
    };
    let mut pytest =
        lab.on_node(&lab.programs.python, &[&options[..], &["--pyargs"], &dynamic, tests].concat())?;
    passthrough(
        pytest.current_dir(modules).env("TMPDIR", &lab.config.dir).env("PYTHONDONTWRITEBYTECODE", "1"),
    )
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn an_operator_with_narrow_rights_creates_what_it_owns() -> Result<()> {
    let mut lab = Lab::start()?;
    lab.apply(&definition("example.org", "v1", "Greeting"))?;
    let may =
        |verb: &str, resources: &[&str]| json!({"apiGroups": ["*"], "resources": resources, "verbs": [verb]});
    let read = reading(&["customresourcedefinitions", "greetings", "namespaces"]);
    lab.account(
        "operator",
        &json!([read, may("patch", &["greetings"]), may("create", &["configmaps", "events"])]),
    )?;
    let mut config: serde_json::Value =
        serde_json::from_str(&lab.run("config view --raw --minify --output=json")?)?;
    config["users"][0]["user"] = json!({"token": lab.run("create token operator")?.trim()});
    let kubeconfig = lab.config.dir.join("operator.kubeconfig");
    fs::write(&kubeconfig, config.to_string())?;
    let mut kopf =
        lab.on_node(&lab.programs.python, &["-m", "kopf", "run", "--standalone", "--namespace=default"])?;
    kopf.arg(lab.file("greetings.py")).env("KUBECONFIG", kubeconfig).env("PYTHONDONTWRITEBYTECODE", "1");
    lab.background("kopf", &kopf)?;
    lab.apply(&json!({"apiVersion": "example.org/v1", "kind": "Greeting", "metadata": {"name": "hello"}, "spec": {"text": "good day"}}))?;
    lab.shows("get configmap hello --output=jsonpath={.data.text},{.metadata.ownerReferences[0].blockOwnerDeletion}", "good day,true")?;
    lab.shows("get greeting hello --output=jsonpath={.metadata.finalizers}", "kopf")?;
    lab.run("delete greeting hello --timeout=120s")?;
    lab.wait("the removal of the ConfigMap", || lab.run("get configmap hello").is_err())
}

#[test]
#[ignore = "run by `cargo xtask test ecosystem`"]
fn the_modules_of_ansible_do_their_jobs() -> Result<()> {
    let lab = Lab::start()?;
    lab.serve_images()?;
    let interpreter = format!("ansible_python_interpreter={}", lab.programs.python.display());
    let mut ansible = lab
        .on_node(&lab.programs.python.with_file_name("ansible-playbook"), &["--extra-vars", &interpreter])?;
    passthrough(ansible.arg(lab.file("playbook.yaml")).env("LC_ALL", "C.UTF-8"))
}
