use super::*;
use serde_json::json;

fn words(line: &str) -> Vec<String> {
    line.split(' ').map(str::to_owned).collect()
}

/// The settings, and after them the differences; or the refusals.
fn outcome(translation: &Translation) -> Result<String, String> {
    let settings =
        translation.settings().into_iter().map(|(name, values)| format!("{name}={}", values.join(",")));
    Ok(settings.chain(translation.differences()?).collect::<Vec<_>>().join(" "))
}

fn of_k3s(line: &str) -> Result<String, String> {
    let mut translation = Translation::default();
    translation.k3s_arguments(&words(line));
    outcome(&translation)
}

fn of_document(document: &Value) -> Result<String, String> {
    let mut translation = Translation::default();
    translation.document(document);
    outcome(&translation)
}

#[test]
fn each_row_has_valid_actions_and_can_be_reached() {
    let is_section = |name: &str| table::ROWS.iter().any(|row| row.section == name);
    for row in table::ROWS.iter() {
        for &(verb, argument) in &row.actions {
            let is_valid = match (verb, argument.split_once('=')) {
                ("lasts", _) => skep_object::duration::parse(argument).is_ok(),
                ("harmless" | "pass" | "gates" | "versions" | "ciphers", _) => argument.is_empty(),
                ("note" | "refuse", _) => argument.contains(' '),
                ("set", Some((name, value))) => matches!(set(name, value), Verdict::Honoured { .. }),
                ("set" | "ranges" | "thresholds" | "schedule", None) => {
                    skep_settings::find(argument).is_some()
                }
                ("rest" | "each" | "flag", _) => is_section(argument),
                ("as", _) => argument.split_once(' ').is_some_and(|(section, name)| {
                    table::find(section, name, "x").is_some() || skep_settings::find(name).is_some()
                }),
                _ => false,
            };
            assert!(is_valid, "[{}] {:?}: {verb} {argument}", row.section, row.patterns);
        }
        assert!(!row.patterns.is_empty(), "[{}] {:?}", row.section, row.actions);
        for pattern in &row.patterns {
            let (name, value) = pattern.split_once('=').unwrap_or((pattern, "x"));
            let name = name.replace('*', "x");
            let (first, _) = table::find(row.section, &name, value).unwrap();
            assert!(std::ptr::eq(first, row), "[{}] an earlier row hides {pattern}", row.section);
        }
    }
}

#[test]
fn no_unknown_key_is_accepted() {
    for flag in [
        "",
        "kubelet-arg=",
        "kube-apiserver-arg=",
        "kube-controller-manager-arg=",
        "kube-scheduler-arg=",
        "kube-proxy-arg=",
    ] {
        let error = of_k3s(&format!("server --{flag}made-up=secret")).unwrap_err();
        assert!(error.contains("--made-up: Skep does not know it") && !error.contains("secret"), "{error}");
    }
    for kind in [
        "ClusterConfiguration",
        "JoinConfiguration",
        "KubeletConfiguration",
        "KubeProxyConfiguration",
        "Other",
    ] {
        let error = of_document(&json!({"kind": kind, "made": {"up": 1}})).unwrap_err();
        assert!(error.starts_with(&format!("{kind} made.up: ")), "{error}");
    }
}

#[test]
fn flags_of_k3s_become_settings_differ_or_are_refused() {
    for (line, expected) in [
        (
            "server --cluster-init --token ******** --disable traefik,runtimes --disable=servicelb",
            "gateway=false load-balancer=off",
        ),
        (
            "--flannel-backend wireguard-native -i 192.0.2.1 --docker=false",
            "node-ip=192.0.2.1 pod-encryption=wireguard",
        ),
        ("--flannel-backend=none --disable-kube-proxy", "pod-network=external service-proxy=off"),
        (
            "--kubelet-arg --max-pods=7 --kubelet-arg=max-pods=8 --node-label a=b --node-label c=d",
            "max-pods=8 node-labels=a=b,c=d",
        ),
        ("--kube-apiserver-arg=event-ttl=1m --kube-apiserver-arg=event-ttl=2m", "server-args=--event-ttl=2m"),
        ("--kube-apiserver-arg=admission-control-config-file=/a", "admission-control-config-file=/a"),
        ("--kube-apiserver-arg=tls-cipher-suites=A,B", "tls-cipher-suites=A,B"),
        ("--kube-controller-manager-arg=terminated-pod-gc-threshold=10", "terminated-pod-gc-threshold=10"),
        // The ports and addresses of other programs are not those of the API.
        ("--kube-scheduler-arg=secure-port=1 --kube-controller-manager-arg=bind-address=0.0.0.0", ""),
        ("--log /l", "k3s --log: Skep logs to the journal, or to the container's output"),
    ] {
        assert_eq!(of_k3s(line).as_deref(), Ok(expected), "{line}");
    }
    for (line, cause) in [
        ("--docker", "k3s --docker: remove"),
        ("--datastore-endpoint=postgres://a:secret@b", "store of its own"),
        ("--kubelet-arg=max-pods=many", "kubelet --max-pods: the setting max-pods is \"many\""),
        ("--kubelet-arg=read-only-port=10255", "have logged in"),
        ("--kube-apiserver-arg=runtime-config=apps/v1=false", "cannot turn apps/v1 off"),
        ("--cluster-cidr=fd00::/56,10.42.0.0/16", "IPv4 as the first"),
    ] {
        let error = of_k3s(line).unwrap_err();
        assert!(error.contains(cause) && !error.contains("secret"), "{error}");
    }
}

#[test]
fn variables_stand_for_flags() {
    let mut translation = Translation::default();
    for (name, value) in
        [("K3S_NODE_NAME", "a"), ("K3S_TOKEN", "words"), ("K3S_VERSION", "1"), ("K3S_URL", "")]
    {
        translation.k3s_variable(name, value);
    }
    assert_eq!(outcome(&translation).as_deref(), Ok("node-name=a"));
    assert_eq!(["token", "server"].map(|name| translation.k3s_value(name)), [Some("words"), None]);
}

#[test]
fn released_variables_are_still_read() {
    let rows = table::ROWS.iter().filter(|row| row.section == "variable");
    skep_reference::released::check_names(
        "variable",
        "k3s",
        rows.flat_map(|row| row.patterns.iter().copied()),
    );
}

#[test]
fn documents_become_settings_with_the_paths_of_the_machine() {
    let cluster = json!({"kind": "ClusterConfiguration", "networking": {"podSubnet": "10.1.0.0/16"},
        "controllerManager": {"extraArgs": [{"name": "cluster-cidr", "value": "10.1.0.0/16"}, {"name": "leader-elect", "value": "false"}]},
        "apiServer": {
            "extraArgs": {"audit-policy-file": "/in/a.yaml", "audit-log-path": "/inner/log", "runtime-config": "apps/v1=true,api/beta=false"},
            "extraVolumes": [{"mountPath": "/in", "hostPath": "/out"}, {"mountPath": "/in/a.yaml", "hostPath": "/b.yaml"}]}});
    assert_eq!(
        of_document(&cluster).unwrap(),
        "audit-log-path=/inner/log audit-policy-file=/b.yaml cluster-cidr=10.1.0.0/16"
    );
    let kubelet = json!({"kind": "KubeletConfiguration", "maxPods": 7, "imageMinimumGCAge": "0s", "memorySwap": {},
        "systemReserved": {"cpu": 1}, "evictionHard": {"nodefs.available": "0%", "memory.available": "1Gi"},
        "featureGates": {"AllAlpha": false}, "authentication": {"anonymous": {"enabled": false}}});
    assert_eq!(
        of_document(&kubelet).unwrap(),
        "eviction-hard=memory.available<1Gi max-pods=7 system-reserved=cpu=1"
    );
    let open = json!({"kind": "KubeletConfiguration", "authorization": {"mode": "AlwaysAllow"}});
    assert!(
        of_document(&open).unwrap_err().starts_with("KubeletConfiguration authorization.mode: the agent")
    );
}

#[test]
fn the_last_value_counts_and_switches_are_read_as_in_go() {
    for (line, expected) in [
        ("--flannel-backend=none --flannel-backend=vxlan", ""),
        ("--disable-kube-proxy --disable-kube-proxy=false", ""),
        ("--disable-kube-proxy=False --disable-scheduler=0 --docker=f", ""),
        ("--disable-kube-proxy=0 --disable-kube-proxy=T", "service-proxy=off"),
        ("--kubelet-arg=read-only-port=1 --kubelet-arg=read-only-port=0 --kubelet-arg=anonymous-auth=0", ""),
        (
            "--etcd-snapshot-retention=0 --etcd-disable-snapshots=1",
            "snapshot-interval=0 snapshot-retention=0",
        ),
    ] {
        assert_eq!(of_k3s(line).as_deref(), Ok(expected), "{line}");
    }
    assert!(
        of_k3s("--kubelet-arg=feature-gates=AllAlpha=true --kubelet-arg=feature-gates=AllAlpha=false")
            .is_err()
    );
}

#[test]
fn restrictions_are_honoured_or_refused() {
    for flag in [
        "kube-proxy-arg=healthz-bind-address=127.0.0.1",
        "kube-apiserver-arg=tls-min-version=VersionTLS13",
        "kube-apiserver-arg=enable-bootstrap-token-auth=false",
        "kube-controller-manager-arg=cluster-signing-duration=24h",
        "kubelet-arg=address=192.0.2.1",
        "kubelet-arg=tls-cipher-suites=TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
        "disable-default-registry-endpoint",
    ] {
        assert!(of_k3s(&format!("--{flag}")).is_err(), "{flag}");
    }
    let lenient =
        "--kubelet-arg=address=0.0.0.0 --kube-controller-manager-arg=cluster-signing-duration=8760h0m0s";
    assert_eq!(of_k3s(lenient).as_deref(), Ok(""));
    for (cron, interval) in [
        ("0 */6 * * *", Some("6h")),
        ("*/10 * * * *", Some("10m")),
        ("30 2 * * *", Some("24h")),
        ("0 * * * *", Some("1h")),
        ("0 */0 * * *", None),
        ("0 1,2 * * *", None),
        ("0 0 * * 0", None),
    ] {
        let mut translation = Translation::default();
        translation.k3s_flag("etcd-snapshot-schedule-cron", cron);
        assert_eq!(
            outcome(&translation).ok(),
            interval.map(|text| format!("snapshot-interval={text}")),
            "{cron}"
        );
    }
}

/// A new row that lets such a key pass needs a reason here.
#[test]
fn no_key_about_access_or_data_is_dropped_without_a_reason() {
    const WORDS: &str = "address admission audit auth cipher duration encrypt policy registry retention snapshot tls validity";
    // These programs have no port in Skep, and call the API within its process.
    const WITHOUT_PORT: [&str; 3] = ["etcd", "kube-controller-manager", "kube-scheduler"];
    const REASONS: [(&str, &str); 5] = [
        (
            "Skep is at least as strict",
            "kubelet:healthz-bind-address kube-proxy:metrics-bind-address KubeProxyConfiguration:metricsBindAddress \
             k3s:apiserver-bind-address k3s:disable-network-policy k3s:embedded-registry k3s:secrets-encryption \
             k3s:secrets-encryption-provider k3s:tls-san-security kube-apiserver:enable-bootstrap-token-auth",
        ),
        (
            "it is the node's own address, which the node finds itself",
            "kube-proxy:bind-address KubeProxyConfiguration:bindAddress* kubeadm:localAPIEndpoint.advertiseAddress",
        ),
        (
            "Skep makes these keys itself",
            "kubelet:tls-cert-file kubelet:tls-private-key-file KubeletConfiguration:serverTLSBootstrap kubeadm:encryptionAlgorithm \
             k3s:kine-tls",
        ),
        (
            "earlier rows or the node image act on it",
            "KubeletConfiguration:authentication.* KubeletConfiguration:authorization.* k3s:private-registry",
        ),
        (
            "it only tunes or names something",
            "kube-apiserver:audit-log-batch-* kube-apiserver:audit-log-version kube-apiserver:audit-webhook-version \
             k3s:etcd-disable-snapshots k3s:etcd-snapshot-compress k3s:etcd-snapshot-name k3s:etcd-snapshot-reconcile-interval \
             k3s:snapshotter k3s:system-default-registry k3s:airgap-extra-registry add-on:network-policy \
             kubelet:registry-burst kubelet:registry-qps KubeletConfiguration:registryPullQPS",
        ),
    ];
    let passes = |row: &&table::Row| row.actions.iter().all(|(verb, _)| ["harmless", "note"].contains(verb));
    let rows = table::ROWS.iter().filter(passes).filter(|row| !WITHOUT_PORT.contains(&row.section));
    let dropped = rows.flat_map(|row| {
        // A pattern with a value lets only that value pass.
        let is_about_it = |name: &&&str| {
            !name.contains('=') && WORDS.split(' ').any(|word| name.to_lowercase().contains(word))
        };
        row.patterns.iter().filter(is_about_it).map(|name| format!("{}:{name}", row.section))
    });
    let explained = REASONS.iter().flat_map(|(_, keys)| keys.split(' ')).map(str::to_owned);
    assert_eq!(dropped.collect::<BTreeSet<_>>(), explained.collect());
}
