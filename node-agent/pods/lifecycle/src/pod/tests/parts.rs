//! Tests of quantities, resources, environment variables, probes and configurations.

use super::*;
use crate::pod::dns::{self, Resolver};
use crate::pod::env::{self, Sources};
use crate::pod::probe::{Counter, Due, Kind, Timing};
use crate::pod::resources::{self, Qos};
use crate::pod::sandbox::{self, Node};
use crate::pod::settings::PodSettings;
use crate::pod::spec;
use crate::pod::swap::SwapBehavior;
use k8s_cri::v1::security_profile::ProfileType;
use k8s_openapi::api::core::v1::Probe;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::RwLock;
use skep_object::duration;
use std::sync::Arc;

#[test]
fn formats_durations_like_go() {
    let rows = [(10, "10s"), (80, "1m20s"), (300, "5m0s"), (3661, "1h1m1s")];
    for (s, word) in rows {
        assert_eq!(duration::format(SignedDuration::from_secs(s)), word);
    }
    for (millis, word) in [(512, "512ms"), (1500, "1.5s"), (62_003, "1m2.003s")] {
        assert_eq!(duration::format(SignedDuration::from_millis(millis)), word);
    }
    assert_eq!(Backoff::waiting_until(None, at(0), at(0)), None);
}

#[test]
fn parses_quantities() {
    let q = |s: &str| Quantity(s.into());
    let rows =
        [("100m", 100), ("1", 1000), ("1.5", 1500), ("0.0001", 1), ("1k", 1_000_000), ("1e2", 100_000)];
    for (s, m) in rows {
        assert_eq!(resources::milli(&q(s)), Some(m), "{s}");
    }
    assert_eq!(resources::units(&q("64Mi")), Some(64 << 20));
    assert_eq!(resources::units(&q("1Gi")), Some(1 << 30));
    assert_eq!(resources::units(&q("1500m")), Some(2));
    for bad in ["", "x", "1Qi", "--1"] {
        assert_eq!(resources::units(&q(bad)), None, "{bad}");
    }
    assert_eq!(resources::units(&q("99999999999999999999")), Some(i64::MAX));
}

#[test]
fn qos_class_and_cgroup_settings_follow_from_resources() {
    let class = |r: Value| {
        resources::qos(pod(json!({"containers": [{"name": "c", "resources": r}]})).spec.as_ref().unwrap())
    };
    assert_eq!(class(json!({})), Qos::BestEffort);
    assert_eq!(class(json!({"requests": {"cpu": "1"}})), Qos::Burstable);
    let full = json!({"cpu": "1", "memory": "1Gi"});
    assert_eq!(class(json!({"requests": full, "limits": full})), Qos::Guaranteed);
    assert_eq!(class(json!({"requests": {"cpu": "1", "memory": "512Mi"}, "limits": full})), Qos::Burstable);
    let p = pod(
        json!({"containers": [{"name": "c", "resources": {"limits": {"cpu": "250m", "memory": "64Mi"}}}]}),
    );
    let k = resources::kernel(p.spec.as_ref().unwrap().containers[0].resources.as_ref());
    assert_eq!((k.shares, k.quota, k.period, k.memory), (256, 25_000, 100_000, 64 << 20));
    assert_eq!(resources::kernel(None).shares, 2);
    assert_eq!((resources::weight(2), resources::weight(262_144)), (1, 10_000));
    let spec = p.spec.as_ref().unwrap();
    assert_eq!(resources::oom_score(spec, &spec.containers[0], 1 << 30), 938);
    let two = pod(json!({"containers": [
        {"name": "a", "resources": {"limits": {"cpu": "100m", "memory": "1Mi"}}}, {"name": "b"}]}));
    let k = resources::pod_kernel(two.spec.as_ref().unwrap());
    assert_eq!((k.quota, k.memory), (0, 0), "a limit applies only if all containers have one");
    assert_eq!(k.shares, 102);
}

#[test]
fn expands_variable_references() {
    let vars = BTreeMap::from([("A".to_owned(), "1".to_owned()), ("B".to_owned(), "2".to_owned())]);
    let rows = [
        ("$(A)-$(B)", "1-2"),
        ("$(C)", "$(C)"),
        ("$$(A)", "$(A)"),
        ("$A $", "$A $"),
        ("$(A", "$(A"),
        ("a$$b", "a$b"),
        ("$($(A))", "$($(A))"),
        ("$(A)$($$ $(", "1$($ $("),
        ("$()$$$(B)", "$()$2"),
    ];
    for (from, to) in rows {
        assert_eq!(env::Budget::of("it").expand(from, &[&vars]).unwrap(), to, "{from}");
    }
}

fn sources() -> Sources {
    Sources {
        config_maps: BTreeMap::from([("cm".into(), BTreeMap::from([("k".into(), b"v".to_vec())]))]),
        secrets: BTreeMap::from([("s".into(), BTreeMap::from([("bin".into(), vec![0xff])]))]),
        services: vec![
            env::ServiceView {
                namespace: "default".into(),
                name: "kubernetes".into(),
                ip: "10.96.0.1".into(),
                ports: vec![("https".into(), "TCP".into(), 443)],
            },
            env::ServiceView {
                namespace: "d".into(),
                name: "my-db".into(),
                ip: "10.96.0.7".into(),
                ports: vec![("sql".into(), "TCP".into(), 5432)],
            },
        ],
        files: BTreeMap::from([
            (("v".into(), "env".into()), "K='one'".into()),
            (("v".into(), "bad".into()), "K".into()),
        ]),
        pod_ips: vec!["10.244.0.5".into()],
        host_ips: vec!["10.0.0.1".into()],
        allocatable: BTreeMap::from([("cpu".into(), 2000), ("ephemeral-storage".into(), 3 << 30)]),
    }
}

fn environment(c: Value, links: bool) -> Result<BTreeMap<String, String>, env::EnvError> {
    let p = pod(json!({"enableServiceLinks": links, "containers": [c]}));
    env::build(&p, &p.spec.as_ref().unwrap().containers[0], &sources()).map(|v| v.into_iter().collect())
}

#[test]
fn environments_that_multiply_their_size_are_refused() {
    let doubled = |count: usize| {
        let next = (0..count).map(|_| json!({"name": "A", "value": "$(A)$(A)"}));
        let variables: Vec<Value> = [json!({"name": "A", "value": "a"})].into_iter().chain(next).collect();
        environment(json!({"name": "c", "env": variables}), false)
    };
    assert_eq!(doubled(20).unwrap()["A"].len(), 1 << 20);
    let error = doubled(24).map(drop).unwrap_err().to_string();
    assert!(error.starts_with("the environment variables would exceed the limit of 8 MiB"), "{error}");

    let large = BTreeMap::from([("k".to_owned(), vec![b'v'; 1 << 20])]);
    let sources = Sources { config_maps: BTreeMap::from([("cm".into(), large)]), ..Sources::default() };
    for (field, item) in [
        ("envFrom", json!({"configMapRef": {"name": "cm"}})),
        ("env", json!({"name": "A", "valueFrom": {"configMapKeyRef": {"name": "cm", "key": "k"}}})),
    ] {
        let fits = |count: usize| {
            let p = pod(json!({"containers": [{"name": "c", field: vec![item.clone(); count]}]}));
            env::build(&p, &p.spec.as_ref().unwrap().containers[0], &sources).is_ok()
        };
        assert!(fits(7) && !fits(8), "{field}");
    }
}

#[test]
fn environment_contains_services_and_references() {
    let e = environment(
        json!({"name": "c", "resources": {"limits": {"memory": "64Mi"}},
            "envFrom": [{"prefix": "P_", "configMapRef": {"name": "cm"}}, {"secretRef": {"name": "no", "optional": true}}],
            "env": [
                {"name": "A", "value": "1"}, {"name": "B", "value": "$(A)/$(MY_DB_SERVICE_HOST)"},
                {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
                {"name": "N", "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['x']"}}},
                {"name": "M", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory", "divisor": "1Mi"}}},
                {"name": "CPU", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
                {"name": "DISK", "valueFrom": {"resourceFieldRef": {"resource": "limits.ephemeral-storage", "divisor": "1Gi"}}},
                {"name": "K", "valueFrom": {"configMapKeyRef": {"name": "cm", "key": "k"}}},
                {"name": "O", "valueFrom": {"configMapKeyRef": {"name": "cm", "key": "z", "optional": true}}}]}),
        true,
    )
    .unwrap();
    let get = |k: &str| e.get(k).map(String::as_str);
    assert_eq!(get("B"), Some("1/10.96.0.7"));
    assert_eq!(get("MY_DB_PORT_5432_TCP_ADDR"), Some("10.96.0.7"));
    assert_eq!(get("MY_DB_SERVICE_PORT_SQL"), Some("5432"));
    assert_eq!(get("KUBERNETES_SERVICE_HOST"), Some("10.96.0.1"));
    assert_eq!(get("KUBERNETES_PORT"), Some("tcp://10.96.0.1:443"));
    assert_eq!(
        (get("IP"), get("N"), get("M"), get("CPU")),
        (Some("10.244.0.5"), Some(""), Some("64"), Some("2"))
    );
    assert_eq!(get("DISK"), Some("3"), "what the node has for pods");
    assert_eq!((get("K"), get("P_k"), get("O")), (Some("v"), Some("v"), None));
    let e = environment(json!({"name": "c"}), false).unwrap();
    assert!(e.contains_key("KUBERNETES_SERVICE_HOST") && !e.contains_key("MY_DB_SERVICE_HOST"));
}

#[test]
fn only_pods_with_service_links_need_the_services_of_their_namespace() {
    for links in [json!(null), json!(true), json!(false)] {
        let p = pod(json!({"enableServiceLinks": links, "containers": []}));
        let expected = p.metadata.namespace.as_deref().filter(|_| links != false);
        assert_eq!(env::service_namespace(&p), expected, "{links}");
    }
}

#[test]
fn missing_references_are_reported() {
    let of = |from: Value| {
        environment(json!({"name": "c", "env": [{"name": "A", "valueFrom": from}]}), true).unwrap_err()
    };
    assert_eq!(
        of(json!({"configMapKeyRef": {"name": "no", "key": "k"}})).to_string(),
        "configmap \"no\" not found"
    );
    assert_eq!(
        of(json!({"configMapKeyRef": {"name": "cm", "key": "z"}})).to_string(),
        "couldn't find key z in ConfigMap d/cm"
    );
    assert!(matches!(of(json!({"fieldRef": {"fieldPath": "spec.x"}})), env::EnvError::Unsupported(_)));
}

#[test]
fn a_secret_that_is_no_text_does_not_keep_a_container_from_starting() {
    let all = environment(json!({"name": "c", "envFrom": [{"secretRef": {"name": "s"}}]}), false).unwrap();
    assert_eq!(all["bin"], "\u{fffd}");
}

#[test]
fn variables_come_from_files_in_volumes() {
    let of = |path: &str, key: &str, optional: bool| {
        let from = json!({"fileKeyRef": {"volumeName": "v", "path": path, "key": key, "optional": optional}});
        let c = json!({"name": "c", "env": [{"name": "A", "valueFrom": from}]});
        environment(c, false).map(|vars| vars.get("A").cloned()).map_err(|error| error.to_string())
    };
    assert_eq!(of("env", "K", false), Ok(Some("one".into())));
    for path in ["env", "none"] {
        assert_eq!(of(path, "L", true), Ok(None), "{path}");
        assert!(of(path, "L", false).unwrap_err().contains("has no value for L"), "{path}");
    }
    assert!(of("bad", "K", true).unwrap_err().contains("line 1"));
}

#[test]
fn probe_results_count_from_their_threshold() {
    let t = Timing::of(&Probe { failure_threshold: Some(2), success_threshold: Some(2), ..Probe::default() });
    assert_eq!((t.period.as_secs(), t.timeout.as_secs()), (10, 1));
    let mut c = Counter::default();
    let k = Kind::Readiness;
    assert_eq!(c.count(k, &t, Outcome::Failure), None);
    assert_eq!(c.count(k, &t, Outcome::Success), None);
    assert_eq!(c.count(k, &t, Outcome::Success), Some(Outcome::Success));
    assert_eq!(c.count(k, &t, Outcome::Failure), None);
    assert_eq!(c.count(k, &t, Outcome::Failure), Some(Outcome::Failure));
    assert_eq!(
        c.due(k, &t, true, true, at(0), at(9)),
        Due::Now,
        "readiness probes continue during termination"
    );
    assert_eq!(c.due(Kind::Liveness, &t, true, true, at(0), at(9)), Due::Never);
    assert_eq!(c.due(k, &t, false, false, at(0), at(9)), Due::NotYet, "delayed by the startup probe");
    assert_eq!(c.due(Kind::Startup, &t, true, false, at(0), at(9)), Due::NotYet);
    let t = Timing { initial_delay: SignedDuration::from_secs(5), ..t };
    assert_eq!(c.due(k, &t, true, false, at(0), at(4)), Due::NotYet);
    let mut l = Counter::default();
    l.count(Kind::Liveness, &t, Outcome::Failure);
    assert_eq!(l.count(Kind::Liveness, &t, Outcome::Failure), Some(Outcome::Failure));
    assert_eq!(
        l.due(Kind::Liveness, &t, true, false, at(0), at(9)),
        Due::Never,
        "no more probes for this container"
    );
}

fn node() -> Node {
    let resolver = Resolver::parse("nameserver 1.1.1.1\nsearch corp.example\noptions edns0\n");
    Node {
        name: "n1".into(),
        data_dir: "/data".into(),
        log_dir: "/data/logs".into(),
        cluster_dns: vec!["10.96.0.10".into()],
        cluster_domain: "cluster.local".into(),
        host: Arc::new(RwLock::new(sandbox::HostFiles { resolver, ..sandbox::HostFiles::default() })),
        cgroup: "/n1".into(),
        memory: 1 << 30,
        ..Node::default()
    }
}

#[test]
fn dns_policy_selects_the_name_servers() {
    let r = |spec: Value| dns::resolver(&pod(spec), &node()).0;
    let c = r(json!({}));
    assert_eq!(c.servers, ["10.96.0.10"]);
    assert_eq!(c.searches, ["d.svc.cluster.local", "svc.cluster.local", "cluster.local", "corp.example"]);
    assert_eq!(c.options, ["ndots:5"]);
    assert_eq!(r(json!({"hostNetwork": true})).servers, ["1.1.1.1"]);
    assert_eq!(
        r(json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"})).servers,
        ["10.96.0.10"]
    );
    assert_eq!(r(json!({"dnsPolicy": "Default"})).servers, ["1.1.1.1"]);
    let n = r(
        json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["9.9.9.9"], "options": [{"name": "ndots", "value": "2"}]}}),
    );
    assert_eq!((n.servers, n.options), (vec!["9.9.9.9".to_owned()], vec!["ndots:2".to_owned()]));
}

#[test]
fn resolver_is_limited_to_what_c_libraries_support() {
    let resolver_of = |spec: Value, node: &Node| dns::resolver(&pod(spec), node);
    let four = json!({"dnsConfig": {"nameservers": ["1.0.0.1", "1.0.0.1", "1.0.0.2", "1.0.0.3"]}});
    let (r, complaints) = resolver_of(four, &node());
    assert_eq!(r.servers, ["10.96.0.10", "1.0.0.1", "1.0.0.2"]);
    assert_eq!(complaints[0].0, "DNSConfigForming");
    assert!(complaints[0].1.ends_with("the applied nameserver line is: 10.96.0.10 1.0.0.1 1.0.0.2"));
    let many: Vec<String> =
        (0..40).map(|n| format!("s{n}.example")).chain(["cluster.local".into()]).collect();
    let (r, complaints) = resolver_of(json!({"dnsConfig": {"searches": many}}), &node());
    assert_eq!((r.searches.len(), complaints.len()), (32, 1));
    assert!(complaints[0].1.starts_with("Search Line limits were exceeded"));
    let long = |count: usize, length: usize| -> Vec<String> {
        (0..count).map(|n| format!("{n:02}{}", "x".repeat(length - 2))).collect()
    };
    let (r, complaints) = resolver_of(json!({"dnsConfig": {"searches": long(2, 254)}}), &node());
    assert_eq!((r.searches.len(), complaints.len()), (4, 1));
    let (r, _) = resolver_of(json!({"dnsPolicy": "None", "dnsConfig": {"searches": long(20, 250)}}), &node());
    assert_eq!(r.searches.len(), 8, "2048 characters with the blanks between");
    let options =
        json!([{"name": "ndots", "value": "2"}, {"name": "edns0"}, {"name": "ndots", "value": "3"}]);
    let (r, complaints) = resolver_of(json!({"dnsConfig": {"options": options}}), &node());
    assert_eq!((r.options, complaints), (vec!["edns0".to_owned(), "ndots:3".to_owned()], vec![]));
    // Without a cluster DNS address pods use the node's servers.
    let alone = Node { cluster_dns: Vec::new(), ..node() };
    let (r, complaints) = resolver_of(json!({}), &alone);
    assert_eq!((r.servers, complaints[0].0), (vec!["1.1.1.1".to_owned()], "MissingClusterDNS"));
    assert_eq!(resolver_of(json!({"dnsPolicy": "Default"}), &alone).1, []);
    let host = Resolver::parse(
        "search a. b\nsearch c. . d\n#nameserver 9.9.9.9\noptions ndots:1 edns0\noptions ndots:4\n",
    );
    assert_eq!(
        (host.servers.len(), host.searches, host.options.len()),
        (0, vec!["c".to_owned(), "d".to_owned()], 2)
    );
    assert!(host.options.contains(&"ndots:4".to_owned()));
}

#[test]
fn hosts_file_has_the_names_of_the_pod_and_its_aliases() {
    let p = pod(
        json!({"subdomain": "web", "hostname": "h1", "hostAliases": [{"ip": "1.2.3.4", "hostnames": ["a", "b"]}]}),
    );
    let text = sandbox::hosts_file(&p, &node(), &["10.244.0.5".into()]);
    assert!(text.contains("10.244.0.5\th1.web.d.svc.cluster.local\th1\n"), "{text}");
    assert!(text.ends_with("# Entries added by HostAliases.\n1.2.3.4\ta\tb\n"));
    let mut long = pod(json!({}));
    long.metadata.name = Some(format!("{}-x", "a".repeat(62)));
    assert_eq!(
        sandbox::hostname(&long),
        "a".repeat(62),
        "truncated to 63 characters, without a trailing dash"
    );
}

#[test]
fn hostname_has_the_domain_on_request() {
    let of = |fields: Value| {
        let p = pod(fields);
        (sandbox::config(&p, 0, &node(), None).hostname, sandbox::check_hostname(&p, &node()))
    };
    let long = "h".repeat(42);
    assert_eq!(of(json!({"hostname": long, "subdomain": "s"})), (long.clone(), Ok(())));
    assert_eq!(of(json!({"hostname": long, "setHostnameAsFQDN": true})), (long.clone(), Ok(())));
    let longest = json!({"hostname": long, "subdomain": "s", "setHostnameAsFQDN": true});
    assert_eq!(of(longest), (format!("{long}.s.d.svc.cluster.local"), Ok(())));
    let (_, checked) = of(json!({"hostname": long, "subdomain": "sub", "setHostnameAsFQDN": true}));
    let why = checked.unwrap_err();
    assert!(why.starts_with("failed to construct FQDN from pod hostname and cluster domain, FQDN "), "{why}");
    let host = json!({"hostNetwork": true, "hostname": long, "subdomain": "sub", "setHostnameAsFQDN": true});
    assert_eq!(of(host), (String::new(), Ok(())));
}

#[test]
fn pod_spec_is_converted_to_sandbox_and_container_configuration() {
    let p = pod(json!({"shareProcessNamespace": true, "securityContext": {"runAsUser": 7, "fsGroup": 9,
            "sysctls": [{"name": "net/core/somaxconn", "value": "9"}]},
        "containers": [{"name": "c", "image": "i", "command": ["$(A)"], "resources": {"limits": {"memory": "64Mi"}},
            "securityContext": {"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
                "capabilities": {"drop": ["ALL"]}, "seccompProfile": {"type": "RuntimeDefault"}}}]}));
    let s = sandbox::config(&p, 2, &node(), None);
    let linux = s.linux.unwrap();
    assert_eq!(linux.cgroup_parent, "/n1/kubepods/burstable/podu");
    assert_eq!(linux.sysctls.get("net.core.somaxconn").map(String::as_str), Some("9"));
    assert_eq!(linux.security_context.unwrap().namespace_options.unwrap().pid, 0);
    assert_eq!(s.log_directory, "/data/logs/d_p_u");
    let c = &p.spec.as_ref().unwrap().containers[0];
    let parts = spec::Parts {
        attempt: 3,
        image: "sha".into(),
        env: vec![("A".into(), "x".into())],
        volume_groups: vec![9, 12, 12],
        ..spec::Parts::default()
    };
    let k = spec::config(&p, c, parts, &node()).unwrap();
    assert_eq!(k.command, ["x"]);
    assert_eq!(k.log_path, "c/3.log");
    let sc = k.linux.unwrap().security_context.unwrap();
    assert!(sc.no_new_privs && sc.readonly_rootfs && !sc.masked_paths.is_empty());
    assert_eq!(sc.run_as_user.unwrap().value, 7);
    assert_eq!(sc.supplemental_groups, [9, 12]);
    assert_eq!(sc.seccomp.unwrap().profile_type, 0);
    assert_eq!(k.mounts.last().unwrap().container_path, "/dev/termination-log");
}

#[test]
fn masked_paths_are_hidden_unless_the_container_asks_for_them() {
    let node = Node { masked_paths: vec!["/sys/heat".into()], ..node() };
    let masked = |context: Value| {
        let p = pod(json!({"containers": [{"name": "c", "image": "i", "securityContext": context}]}));
        let c = &p.spec.as_ref().unwrap().containers[0];
        let config = spec::config(&p, c, spec::Parts::default(), &node).unwrap();
        let security = config.linux.unwrap().security_context.unwrap();
        [security.masked_paths, security.readonly_paths].concat()
    };
    let hidden = masked(json!({}));
    for path in ["/proc/kcore", "/sys/heat", "/proc/sys"] {
        assert!(hidden.iter().any(|one| one == path), "{path} in {hidden:?}");
    }
    for open in [json!({"privileged": true}), json!({"procMount": "Unmasked"})] {
        assert_eq!(masked(open), [""; 0]);
    }
}

#[test]
fn pod_labels_cannot_override_the_agents() {
    let mut p = pod(json!({}));
    let foreign = [("io.kubernetes.pod.uid", "other"), ("io.kubernetes.pod.name", "other"), ("app", "web")];
    p.metadata.labels = Some(foreign.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect());
    let labels = sandbox::config(&p, 0, &node(), None).labels;
    let got = ["io.kubernetes.pod.uid", "io.kubernetes.pod.name", "app"].map(|k| labels[k].as_str());
    assert_eq!(got, ["u", "p", "web"]);
}

#[test]
fn oom_kills_the_whole_container_with_cgroup_v2() {
    let p = pod(json!({}));
    let unified = |cgroup_v2| {
        let node = Node { cgroup_v2, ..node() };
        let c = &p.spec.as_ref().unwrap().containers[0];
        spec::config(&p, c, spec::Parts::default(), &node).unwrap().linux.unwrap().resources.unwrap().unified
    };
    assert_eq!(unified(true).get("memory.oom.group").map(String::as_str), Some("1"));
    assert_eq!(unified(true).get("memory.swap.max").map(String::as_str), Some("0"));
    assert!(unified(false).is_empty(), "runc rejects it with cgroup v1");
}

#[test]
fn settings_of_the_node_apply_to_all_containers() {
    let p = pod(json!({"containers": [{"name": "a", "image": "i", "resources": {"limits": {"cpu": "1"}}},
        {"name": "b", "image": "i", "securityContext": {"seccompProfile": {"type": "Unconfined"}}}]}));
    let config = |at: usize, settings: &PodSettings| {
        let node = Node { cgroup_v2: true, settings: settings.clone(), ..node() };
        let c = &p.spec.as_ref().unwrap().containers[at];
        let linux = spec::config(&p, c, spec::Parts::default(), &node).unwrap().linux.unwrap();
        let resources = linux.resources.unwrap();
        let mut files: Vec<String> = resources.unified.into_keys().collect();
        files.sort();
        (linux.security_context.unwrap().seccomp.unwrap().profile_type, resources.cpu_quota, files.join(" "))
    };
    let [default, unconfined] = [ProfileType::RuntimeDefault, ProfileType::Unconfined].map(i32::from);
    let before = config(0, &PodSettings::default());
    assert_eq!(before, (unconfined, 100_000, "memory.oom.group memory.swap.max".to_owned()));
    let settings = PodSettings {
        has_default_seccomp: true,
        has_cpu_quota: false,
        single_process_oom_kill: true,
        swap: Some(SwapBehavior::NoSwap),
        ..PodSettings::default()
    };
    assert_eq!(config(0, &settings), (default, -1, "memory.swap.max".to_owned()));
    assert_eq!(config(1, &settings).0, unconfined, "its own profile has precedence");
}

#[test]
fn limit_does_not_throttle_a_container_with_its_own_processors() {
    let p = pod(json!({"containers": [{"name": "c", "image": "i", "resources": {"limits": {"cpu": "2"}}}]}));
    let resources = |has_own_cpus| {
        let c = &p.spec.as_ref().unwrap().containers[0];
        let parts = spec::Parts { has_own_cpus, ..spec::Parts::default() };
        spec::config(&p, c, parts, &node()).unwrap().linux.unwrap().resources.unwrap()
    };
    assert_eq!((resources(false).cpu_quota, resources(true).cpu_quota), (200_000, -1));
    assert_eq!(resources(true).cpu_shares, 2048);
}

#[test]
fn run_as_group_keeps_the_user_of_the_image() {
    let p = pod(json!({"securityContext": {"runAsGroup": 3000}}));
    let user = spec::ImageUser { uid: Some(0), name: String::new() };
    let parts = spec::Parts { user, ..spec::Parts::default() };
    let config = spec::config(&p, &p.spec.as_ref().unwrap().containers[0], parts, &node()).unwrap();
    let sc = config.linux.unwrap().security_context.unwrap();
    assert_eq!(sc.run_as_group.unwrap().value, 3000);
    assert_eq!(sc.run_as_user.unwrap().value, 0);
}

#[test]
fn verifies_run_as_non_root() {
    let p = |sc: Value| pod(json!({"securityContext": sc}));
    let check =
        |p: &Pod, u: spec::ImageUser| spec::check_user(p, &p.spec.as_ref().unwrap().containers[0], &u);
    let root = spec::ImageUser { uid: Some(0), name: String::new() };
    let named = spec::ImageUser { uid: None, name: "app".into() };
    let five = spec::ImageUser { uid: Some(5), name: String::new() };
    let must = p(json!({"runAsNonRoot": true}));
    assert!(matches!(check(&must, root.clone()), Err(spec::ConfigError::RootByImage { .. })));
    assert!(matches!(check(&must, named), Err(spec::ConfigError::UserByName { .. })));
    assert!(check(&must, five).is_ok());
    assert!(check(&p(json!({})), root.clone()).is_ok());
    assert!(check(&p(json!({"runAsNonRoot": true, "runAsUser": 4})), root.clone()).is_ok());
    assert!(matches!(
        check(&p(json!({"runAsNonRoot": true, "runAsUser": 0})), root),
        Err(spec::ConfigError::RootBySpec { .. })
    ));
}

#[test]
fn status_keeps_the_claims_by_which_containers_get_devices() {
    let mut world = World::with_sandbox(json!({}));
    let status: PodStatus = serde_json::from_value(json!({
        "resourceClaimStatuses": [{"name": "gpu", "resourceClaimName": "p-gpu-x"}],
        "extendedResourceClaimStatus": {"resourceClaimName": "p-extended-x", "requestMappings": []},
    }))
    .unwrap();
    world.pod.status = Some(status.clone());
    world.put("c", 0, State::Running, 0);
    let kept = world.step().status;
    assert_eq!(kept.resource_claim_statuses, status.resource_claim_statuses);
    assert_eq!(kept.extended_resource_claim_status, status.extended_resource_claim_status);
}
