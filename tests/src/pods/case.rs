//! Generates a pod, and what is done to it.
//!
//! The result must not depend on timing. So containers that run at the same time share only the volume `sync`, in which they wait for each
//! other, and a container whose log is cut writes to one stream.

use serde_json::{Value, json};
use skep_images::report::{self, Step};
use skep_testing::Random;

use super::inputs::{IMAGES, NAMESPACES, PROGRAM};
use super::volumes::Volume;
use super::{faults, variables};

/// Every so many pods, one has containers that do not start.
const FAULTY_CONTAINERS: usize = 4;
/// How many containers those are.
const FAULTS: usize = 5;
/// Every so many pods, one has a volume that cannot be set up.
const FAULTY_VOLUME: usize = 12;
/// The container whose log is requested in parts.
pub(super) const NOISY: &str = "noisy";
/// Keeps a deleted pod, so that its last status can be read.
const FINALIZER: &str = "example.test/keep";

/// A generated pod.
#[derive(Debug, Clone)]
pub struct Case {
    /// The seed.
    pub seed: u64,
    /// Its number among the pods of this seed.
    pub number: usize,
    /// The pod, without a node.
    pub pod: Value,
    /// Ephemeral containers that are added after a change of the pod and its own ConfigMap.
    pub(super) debuggers: Vec<Value>,
    /// Queries for the log of [`NOISY`].
    pub(super) queries: Vec<String>,
    /// Whether `activeDeadlineSeconds` ends the pod, instead of a deletion.
    pub(super) expires: bool,
}

/// The numbers of a few pods that have each fault.
#[must_use]
pub fn sample() -> Vec<usize> {
    let first = FAULTY_CONTAINERS * faults::of_containers().len().div_ceil(FAULTS);
    let with_volume = (1..=faults::of_volumes().len()).map(|count| count * FAULTY_VOLUME - 1);
    (0..first).chain(with_volume.filter(|number| *number >= first)).collect()
}

/// Sets fields of an object.
fn set(object: &mut Value, fields: &Value) {
    for (name, value) in fields.as_object().into_iter().flatten() {
        object[name] = value.clone();
    }
}

fn push(list: &mut Value, element: Value) {
    match list.as_array_mut() {
        Some(list) => list.push(element),
        None => *list = json!([element]),
    }
}

/// The file by which a container tells others that it has done something.
fn sign(what: &str, container: &str) -> String {
    format!("/sync/{container}-{what}")
}

/// A container, whose steps are not yet among its variables.
struct Draft {
    name: String,
    spec: Value,
    steps: Vec<Step>,
}

impl Draft {
    fn new(name: &str) -> Self {
        let mounts = json!([{"name": "sync", "mountPath": "/sync"}]);
        let spec =
            json!({"name": name, "image": IMAGES[0], "imagePullPolicy": "Never", "volumeMounts": mounts});
        Draft { name: name.to_owned(), spec, steps: Vec::new() }
    }

    fn message_file(&self) -> String {
        let path = self.spec["terminationMessagePath"].as_str().unwrap_or("/dev/termination-log");
        format!("/{path}")
    }

    fn finish(mut self) -> Value {
        push(
            &mut self.spec["env"],
            json!({"name": report::VARIABLE, "value": json!(self.steps).to_string()}),
        );
        self.spec
    }
}

struct Maker {
    random: Random,
    spec: Value,
    /// The volumes of the containers that were made so far, which start later.
    volumes: Vec<Volume>,
}

impl Maker {
    /// Sets each of these fields with a probability of one in `cases`, to one of the values in its list.
    fn vary(&mut self, object: &mut Value, cases: u64, choices: &Value) {
        for (name, values) in choices.as_object().into_iter().flatten() {
            // A generator for each field, because the order of keys depends on the features of serde_json.
            let mut random = Random::named(self.random.clone().number(), name);
            if random.one_in(cases) {
                object[name] = random.pick(xtask::api::elements(values));
            }
        }
        self.random.number();
    }

    fn exit_code(&mut self) -> u8 {
        self.random.pick(&[0, 0, 0, 1, 2, 137, 255])
    }

    /// A container that prints its variables and volumes. With `shares`, these include volumes of later containers.
    fn reporter(&mut self, name: &str, shares: bool) -> Draft {
        let mut draft = Draft::new(name);
        let (random, spec) = (&mut self.random, &mut draft.spec);
        let resources = variables::resources(random);
        let mut env = variables::env(random, &resources);
        env.push(json!({"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}));
        set(
            spec,
            &json!({"image": random.pick(&IMAGES), "env": env, "envFrom": variables::env_from(random), "resources": resources}),
        );
        if random.one_in(2) {
            spec["command"] =
                json!([random.pick(&[PROGRAM, "skep-demo"]), "report", variables::text(random)]);
        }
        if random.one_in(2) {
            spec["args"] = json!([variables::text(random), "", "$(POD)$(POD)", variables::text(random)]);
        }
        let mut mounted = if shares { random.sample(self.volumes.clone(), 3) } else { Vec::new() };
        for number in mounted.len()..2 {
            let volume = Volume::new(random, &format!("{name}-{number}"), name, &resources);
            self.volumes.push(volume.clone());
            mounted.push(volume);
        }
        draft.steps.push(Step::Process);
        for volume in mounted {
            let inner = random.one_in(4).then_some("inner");
            for (mount, place) in volume.mounts(random, inner) {
                push(&mut spec["volumeMounts"], mount);
                draft.steps.extend(place.clone().map(Step::Tree));
                draft
                    .steps
                    .extend(place.map(|place| Step::Write(format!("{place}/by-{name}"), 1, "x".into())));
            }
        }
        if random.one_in(12) {
            push(
                &mut spec["volumeMounts"],
                json!({"name": "whole", "mountPath": "/etc/hosts", "subPath": "plain"}),
            );
        }
        draft.steps.extend(["/etc/hosts", "/etc/resolv.conf"].map(|path| Step::Tree(path.into())));
        draft.steps.push(Step::Err(1, "a line of the standard error\n".into()));
        let mut security = json!({});
        let choices = json!({
            "runAsUser": [0, 1000, 4321], "runAsGroup": [0, 77], "allowPrivilegeEscalation": [false, true], "readOnlyRootFilesystem": [true],
            "capabilities": [{"drop": ["ALL"], "add": ["NET_BIND_SERVICE"]}, {"add": ["SYS_NICE"], "drop": ["CHOWN"]}],
        });
        self.vary(&mut security, 5, &choices);
        draft.spec["securityContext"] = security;
        let choices = json!({"workingDir": ["/home/app", "/made/here", "/sync"], "terminationMessagePath": ["/end", "said/end", "/said//end"]});
        self.vary(&mut draft.spec, 3, &choices);
        draft
    }

    /// Lets a container end by itself, perhaps with a message.
    fn end(&mut self, draft: &mut Draft, code: u8) {
        let (count, text) = self.random.pick(&[
            (0, ""),
            (1, "done\n"),
            (300, "0123456789"),
            (500, "0123456789"),
            (1500, "€"),
        ]);
        draft.steps.extend([Step::Write(draft.message_file(), count, text.into()), Step::Exit(code)]);
    }

    /// Lets a container run until it is stopped. Its message then says whether its hook has run, and which `others` have ended.
    fn stay(&mut self, draft: &mut Draft, others: &[String]) {
        let name = draft.name.clone();
        if self.random.one_in(2) {
            let hook = json!([PROGRAM, "fill", sign("hook", &name), "--mib=0"]);
            draft.spec["lifecycle"] = json!({"preStop": {"exec": {"command": hook}}});
        }
        let signs = others.iter().map(|other| sign("ended", other)).chain([sign("hook", &name)]);
        draft.steps.extend([
            Step::Stay(sign("up", &name)),
            Step::Note(draft.message_file(), signs.collect()),
            Step::Write(sign("ended", &name), 0, String::new()),
            Step::Exit(self.exit_code()),
        ]);
    }

    /// A container that writes a log of an odd shape.
    fn noisy(&mut self, code: u8) -> Draft {
        let mut draft = Draft::new(NOISY);
        let write = if self.random.one_in(3) { Step::Err } else { Step::Out };
        let parts = [
            (1, "a line\n"),
            (3, "\n"),
            (100, "one of many\n"),
            (20_000, "x"),
            (16_384, "y"),
            (1, "crlf\r\n"),
            (900, "€"),
            (1, " end"),
        ];
        for _ in 0..self.random.below(7) {
            let (count, text) = self.random.pick(&parts);
            draft.steps.push(write(count, text.into()));
        }
        draft.spec["terminationMessagePolicy"] = "FallbackToLogsOnError".into();
        if self.random.one_in(4) {
            self.end(&mut draft, code);
        }
        draft.steps.push(Step::Exit(code));
        draft
    }

    fn queries(&mut self) -> Vec<String> {
        let (tail, limit) = (self.random.pick(&[1, 2, 5, 101]), self.random.pick(&[1, 7, 100, 20_000]));
        let fixed =
            ["", "tailLines=0", "timestamps=true", "follow=true", "sinceSeconds=3600", "previous=true"];
        let mut all = Vec::from(fixed.map(str::to_owned));
        all.extend([
            format!("tailLines={tail}"),
            format!("limitBytes={limit}"),
            format!("tailLines={tail}&limitBytes={limit}"),
        ]);
        all.push(format!("tailLines={tail}&timestamps=true"));
        all
    }

    /// The fields of the pod beside its containers and volumes.
    fn settings(&mut self, has_faults: bool) {
        let mut spec = self.spec.take();
        let many = Vec::from_iter((0..30).map(|number| format!("d{number}.test")));
        let options =
            json!([{"name": "ndots", "value": "1"}, {"name": "edns0"}, {"name": "timeout", "value": ""}]);
        let choices = json!({
            "enableServiceLinks": [true], "automountServiceAccountToken": [true], "hostname": ["own", "h".repeat(63)], "subdomain": ["sub"],
            "shareProcessNamespace": [true], "dnsPolicy": ["Default", "None", "ClusterFirstWithHostNet"],
            "hostAliases": [[{"ip": "192.0.2.1", "hostnames": ["one", "one.test"]}, {"ip": "2001:db8::1", "hostnames": ["two"]}], [{"ip": "192.0.2.2"}]],
            "dnsConfig": [{"nameservers": ["192.0.2.54", "192.0.2.55", "192.0.2.56"], "searches": ["other.test", "own.test."]},
                          {"nameservers": ["192.0.2.55"], "options": options}, {"nameservers": ["192.0.2.55"], "searches": many}],
            "readinessGates": [[{"conditionType": "example.test/gate"}]],
        });
        self.vary(&mut spec, 3, &choices);
        self.vary(&mut spec, 8, &json!({"hostNetwork": [true], "setHostnameAsFQDN": [true]}));
        if spec["dnsPolicy"] == "None" && spec["dnsConfig"].is_null() {
            spec["dnsConfig"] = json!({"nameservers": ["2001:db8::53"]});
        }
        let mut security = json!({});
        self.vary(
            &mut security,
            2,
            &json!({"fsGroup": [0, 2000, 2000], "supplementalGroups": [[9, 5], [2000]]}),
        );
        // A user would mend the faults of `runAsNonRoot`. Under a kubelet, containerd refuses a pod that has a group but no user.
        if !has_faults && self.random.one_in(2) {
            security["runAsUser"] = self.random.pick(&[0, 1000, 5555]).into();
            self.vary(&mut security, 2, &json!({"runAsGroup": [0, 3000]}));
        }
        spec["securityContext"] = security;
        self.spec = spec;
    }

    /// Init containers and sidecars, and the sidecar for which the containers after them wait.
    fn init_containers(&mut self, stays: &[String], may_fail: bool) -> (Vec<Draft>, Option<String>) {
        let count = self.random.pick(&[0, 0, 1, 1, 2, 3]);
        let kinds = Vec::from_iter((0..count).map(|_| self.random.pick(&["init", "side"])));
        let names = Vec::from_iter(kinds.iter().enumerate().map(|(number, kind)| format!("{kind}{number}")));
        let sidecar_before =
            |number: usize| names[..number].iter().rfind(|name| name.starts_with("side")).cloned();
        let mut drafts = Vec::new();
        for (number, name) in names.iter().enumerate().rev() {
            let mut draft = self.reporter(name, kinds[number] == "init");
            if let Some(sidecar) = sidecar_before(number) {
                draft.steps.insert(0, Step::Await(sign("up", &sidecar)));
            }
            if kinds[number] == "side" {
                draft.spec["restartPolicy"] = "Always".into();
                self.stay(&mut draft, &[&names[..], stays].concat());
            } else {
                let code = u8::from(may_fail && self.random.one_in(8));
                self.end(&mut draft, code);
            }
            drafts.insert(0, draft);
        }
        (drafts, sidecar_before(count))
    }

    /// Containers that show the volume `live` after its change. Their names are not in order.
    fn debuggers(&mut self, config_map: &str) -> Vec<Value> {
        let sources = json!([
            {"configMap": {"name": config_map}},
            {"downwardAPI": {"items": [{"path": "d/labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}},
        ]);
        push(&mut self.spec["volumes"], json!({"name": "live", "projected": {"sources": sources}}));
        let mount = json!({"name": "live", "mountPath": "/live"});
        push(&mut self.spec["containers"][0]["volumeMounts"], mount.clone());
        let (mut files, mut process) = (Draft::new("look"), Draft::new("debug"));
        push(&mut files.spec["volumeMounts"], mount);
        files.steps = vec![
            Step::Await("/live/added".into()),
            Step::AwaitUpdate("/live".into()),
            Step::Tree("/live".into()),
        ];
        let mut env = variables::env(&mut self.random, &Value::Null);
        env.push(json!({"name": "LIMIT", "valueFrom": {"resourceFieldRef": {"resource": "limits.memory"}}}));
        process.spec["env"] = env.into();
        process.steps.push(Step::Process);
        let code = self.exit_code();
        self.end(&mut process, code);
        vec![files.finish(), process.finish()]
    }
}

impl Case {
    /// The pod with this number.
    #[must_use]
    pub fn new(seed: u64, number: usize) -> Self {
        let mut random = Random::named(seed, &number.to_string());
        let has_faults = number % FAULTY_CONTAINERS == 1;
        let policy =
            if has_faults { "Never" } else { random.pick(&["Never", "Never", "OnFailure", "Always"]) };
        // A hostname ends after 63 characters, and not with a dot or a dash.
        let name = format!(
            "p{number:04}{}",
            random.pick(&[String::new(), String::new(), format!("-{}-x.y", "n".repeat(56))])
        );
        let spec = json!({
            "restartPolicy": policy, "serviceAccountName": "robot", "enableServiceLinks": false, "automountServiceAccountToken": false,
            "terminationGracePeriodSeconds": 120,
            "volumes": [{"name": "sync", "emptyDir": {}}, {"name": "inner", "secret": {"secretName": "empty"}},
                        {"name": "whole", "configMap": {"name": "settings"}}, {"name": "unused", "secret": {"secretName": "missing"}}],
        });
        let mut maker = Maker { random, spec, volumes: Vec::new() };
        maker.settings(has_faults);

        let (mut regular, mut stays) = (Vec::new(), Vec::new());
        let code = |maker: &mut Maker| if policy == "Never" { maker.exit_code() } else { 0 };
        let count = maker.random.pick(&[1, 1, 2]);
        for name in ["main", "also"].into_iter().take(count) {
            let mut draft = maker.reporter(name, false);
            if maker.spec["automountServiceAccountToken"] == true {
                draft.steps.push(Step::Tree("/var/run/secrets/kubernetes.io/serviceaccount".into()));
            }
            if policy == "Always" || maker.random.one_in(3) {
                if policy != "Never" && maker.random.one_in(3) {
                    draft.steps.splice(
                        ..0,
                        [Step::Out(1, "started\n".into()), Step::FailOnce(sign("failed", name), 3)],
                    );
                }
                maker.stay(&mut draft, &[]);
                stays.push(name.to_owned());
            } else {
                let code = code(&mut maker);
                maker.end(&mut draft, code);
            }
            regular.push(draft);
        }
        if policy != "Always" {
            let code = code(&mut maker);
            regular.push(maker.noisy(code));
        }
        let (mut init, sidecar) = maker.init_containers(&stays, policy == "Never" && !has_faults);
        for draft in &mut regular {
            draft.steps.splice(..0, sidecar.iter().map(|sidecar| Step::Await(sign("up", sidecar))));
        }

        // Alone, because others could need more than so short a grace period.
        if stays.len() == 1 && sidecar.is_none() && maker.random.one_in(4) {
            maker.spec["terminationGracePeriodSeconds"] = 1.into();
            for draft in &mut regular {
                if let Some(stay) = draft.steps.iter().position(|step| matches!(step, Step::Stay(_))) {
                    draft.steps.insert(stay + 1, Step::Await("/never".into()));
                }
            }
        }
        if has_faults {
            let (all, round) = (faults::of_containers(), number / FAULTY_CONTAINERS);
            // Each fault first occurs beside others, and later also alone in an init container.
            let is_init = round * FAULTS >= all.len() && sidecar.is_none() && maker.random.one_in(2);
            let (first, count) =
                if is_init { (maker.random.below(all.len()), 1) } else { (round * FAULTS, FAULTS) };
            for (index, fields) in all.iter().enumerate().cycle().skip(first).take(count) {
                let mut draft = Draft::new(&format!("fault{index}"));
                set(&mut draft.spec, fields);
                if is_init { &mut init } else { &mut regular }.push(draft);
            }
        }
        if number % FAULTY_VOLUME == FAULTY_VOLUME - 1 {
            let all = faults::of_volumes();
            let mut volume = all[number / FAULTY_VOLUME % all.len()].clone();
            volume["name"] = "faulty".into();
            push(&mut maker.spec["volumes"], volume);
            push(&mut regular[0].spec["volumeMounts"], json!({"name": "faulty", "mountPath": "/faulty"}));
        }

        for volume in &maker.volumes {
            push(&mut maker.spec["volumes"], volume.spec.clone());
        }
        maker.spec["initContainers"] = init.into_iter().map(Draft::finish).collect();
        maker.spec["containers"] = regular.into_iter().map(Draft::finish).collect();
        let is_debugged = !stays.is_empty() && maker.random.one_in(3);
        let debuggers = if is_debugged { maker.debuggers(&name) } else { Vec::new() };
        let metadata = json!({
            "name": name, "namespace": NAMESPACES[usize::from(maker.random.one_in(4))], "finalizers": [FINALIZER],
            "labels": {"example.test/tier": "web", "empty": ""},
            "annotations": {"Example.test/note": "\"a\"\tb\né \u{1} \u{200b} \u{1f600} $(A)"},
        });
        let (queries, expires) = (maker.queries(), maker.random.one_in(4));
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": maker.spec});
        Case { seed, number, pod, debuggers, queries, expires }
    }

    /// A number that changes with the generator.
    pub(super) fn digest(&self) -> u64 {
        let mut all = json!([self.pod, self.debuggers, self.queries, self.expires]);
        all.sort_all_objects();
        Random::named(0, &all.to_string()).number()
    }
}
