//! Contents of volumes from the API: ConfigMaps, Secrets, fields of the pod, tokens of its service account, and certificates.

use super::Volumes;
use super::atomic::{File, Payload, clean, clean_paths};
use super::certificates::Projection;
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{DownwardAPIVolumeFile, KeyToPath, Pod, Volume, VolumeProjection};
use skep_pods_api_client::{IssuedToken, ObjectKind};
use skep_pods_host::clock::steady;
use skep_pods_lifecycle::pod::env::{self, Sources};
use skep_pods_lifecycle::pod::sandbox::id;
use std::collections::{BTreeMap, HashMap};

/// The service account tokens of the node's pods.
#[derive(Default)]
pub(super) struct Tokens {
    /// By pod uid, volume and audience.
    pub(super) held: HashMap<(String, String, String), Token>,
    /// Tokens that were requested before this steady time are renewed.
    since: Timestamp,
}

pub(super) struct Token {
    issued: IssuedToken,
    /// The steady time of the request.
    requested: Timestamp,
    /// How often a clock had jumped before.
    jumps: u64,
    /// Whether the next refresh of its volume asks for it.
    is_refreshed: bool,
}

impl Token {
    /// Whether it has to be renewed: after 80 % of its life or 24 hours, and after a jump of a clock, by which it may have expired or not be
    /// valid yet.
    fn is_due(&self, now: Timestamp, jumps: u64) -> bool {
        let limit = (self.issued.life / 5 * 4).min(SignedDuration::from_hours(24));
        jumps != self.jumps || now.duration_since(self.requested) >= limit
    }
}

impl Volumes {
    /// Has all tokens renewed at the next refresh of their volumes. Returns when those in files are.
    pub async fn renew_tokens(&self) {
        let since = steady();
        self.tokens.lock().since = since;
        while self.tokens.lock().held.values().any(|token| token.is_refreshed && token.requested < since) {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    }

    /// The files of a volume.
    pub(super) async fn payload(&self, pod: &Pod, v: &Volume, ips: &[String]) -> Result<Payload, String> {
        let ns = id(pod).namespace;
        let mut out = Payload::new();
        let mode = |m: Option<i32>| m.and_then(|m| u32::try_from(m).ok()).unwrap_or(0o644);
        if let Some(c) = &v.config_map {
            self.object(
                ObjectKind::ConfigMap,
                ns,
                &c.name,
                c.items.as_ref(),
                c.optional,
                mode(c.default_mode),
                &mut out,
            )
            .await?;
        } else if let Some(s) = &v.secret {
            let name = s.secret_name.as_deref().unwrap_or_default();
            self.object(
                ObjectKind::Secret,
                ns,
                name,
                s.items.as_ref(),
                s.optional,
                mode(s.default_mode),
                &mut out,
            )
            .await?;
        } else if let Some(d) = &v.downward_api {
            self.downward(pod, d.items.as_ref(), mode(d.default_mode), ips, &mut out)?;
        } else if let Some(p) = &v.projected {
            let mut sources = Vec::new();
            for (index, s) in p.sources.iter().flatten().enumerate() {
                sources.push(self.source(pod, v, index, s, mode(p.default_mode), ips));
            }
            // Most of them ask the API server.
            out = merge(join_all(sources).await)?;
        }
        Ok(clean_paths(out))
    }

    /// The files of a part of a projected volume.
    async fn source(
        &self,
        pod: &Pod,
        v: &Volume,
        index: usize,
        s: &VolumeProjection,
        mode: u32,
        ips: &[String],
    ) -> Result<Payload, String> {
        let ns = id(pod).namespace;
        let mut out = Payload::new();
        if let Some(c) = &s.config_map {
            let items = c.items.as_ref();
            self.object(ObjectKind::ConfigMap, ns, &c.name, items, c.optional, mode, &mut out).await?;
        } else if let Some(c) = &s.secret {
            let items = c.items.as_ref();
            self.object(ObjectKind::Secret, ns, &c.name, items, c.optional, mode, &mut out).await?;
        } else if let Some(d) = &s.downward_api {
            self.downward(pod, d.items.as_ref(), mode, ips, &mut out)?;
        } else if let Some(t) = &s.service_account_token {
            let seconds = t.expiration_seconds.unwrap_or(3600);
            let token = self.token(pod, &v.name, t.audience.as_deref(), seconds).await?.token;
            out.insert(t.path.clone(), credential(pod, token, mode));
        } else if let Some(b) = &s.cluster_trust_bundle {
            let anchors = self.trust_bundles.file(&self.api, id(pod).uid, b).await?;
            out.insert(b.path.clone(), credential(pod, anchors, mode));
        } else if let (Some(source), Some(dir)) = (&s.pod_certificate, self.dir(id(pod).uid, v)) {
            let projection = Projection { pod, volume: &v.name, dir, index, source };
            let files = self.certificates.files(&self.api, projection).await?;
            out.extend(files.into_iter().map(|(path, text)| (path, credential(pod, text, mode))));
        } else {
            return Err("projected volume source is not supported on this node".into());
        }
        Ok(out)
    }

    /// A token for a volume, which is renewed if that is due.
    pub(super) async fn token(
        &self,
        pod: &Pod,
        volume: &str,
        audience: Option<&str>,
        seconds: i64,
    ) -> Result<IssuedToken, String> {
        let uid = id(pod).uid;
        let key = (uid.to_owned(), volume.to_owned(), audience.unwrap_or_default().to_owned());
        let (now, jumps) = (steady(), *self.api.clocks().jumps().borrow());
        let since = self.tokens.lock().since;
        let is_current = |t: &&Token| t.requested >= since && !t.is_due(now, jumps);
        if let Some(t) = self.tokens.lock().held.get(&key).filter(is_current) {
            return Ok(t.issued.clone());
        }
        match self.api.token(pod, audience, seconds).await {
            Ok(issued) => {
                let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
                let is_refreshed = volumes.any(|v| v.name == volume && v.projected.is_some());
                let token = Token { issued: issued.clone(), requested: now, jumps, is_refreshed };
                self.tokens.lock().held.insert(key, token);
                Ok(issued)
            }
            Err(e) => match self.tokens.lock().held.get_mut(&key) {
                Some(t) if now.duration_since(t.requested) < t.issued.life => {
                    // Without its account, the token is invalid and gets no successor.
                    t.is_refreshed &= !e.is_not_found();
                    Ok(t.issued.clone())
                }
                _ => Err(format!("failed to fetch token: {}", e.message)),
            },
        }
    }

    #[allow(clippy::too_many_arguments)]
    async fn object(
        &self,
        kind: ObjectKind,
        ns: &str,
        name: &str,
        items: Option<&Vec<KeyToPath>>,
        optional: Option<bool>,
        mode: u32,
        out: &mut Payload,
    ) -> Result<(), String> {
        let word = if kind == ObjectKind::Secret { "secret" } else { "configmap" };
        let data = match self.api.data(kind, ns, name).await {
            Ok(Some(d)) => d,
            Ok(None) if optional == Some(true) => return Ok(()),
            Ok(None) => return Err(format!("{word} {name:?} not found")),
            Err(e) => return Err(e.message.clone()),
        };
        select(kind, data, items, optional == Some(true), mode, out)
    }

    fn downward(
        &self,
        pod: &Pod,
        items: Option<&Vec<DownwardAPIVolumeFile>>,
        mode: u32,
        ips: &[String],
        out: &mut Payload,
    ) -> Result<(), String> {
        let src = Sources {
            pod_ips: ips.to_vec(),
            host_ips: self.node.ips.clone(),
            allocatable: self.node.allocatable.get().cloned().unwrap_or_default(),
            ..Sources::default()
        };
        for i in items.into_iter().flatten() {
            let value = if let Some(f) = &i.field_ref {
                env::field(pod, &f.field_path, &src)
            } else if let Some(r) = &i.resource_field_ref {
                Some(env::resource(pod, None, r, &src).map_err(|error| error.to_string())?)
            } else {
                None
            };
            let value = value.ok_or_else(|| format!("unsupported reference for {}", i.path))?;
            let mode = i.mode.and_then(|m| u32::try_from(m).ok()).unwrap_or(mode);
            out.insert(clean(&i.path), File { data: value.into_bytes(), mode, owner: None });
        }
        Ok(())
    }
}

/// The file of a token, key or certificate. If the pod has a single user or an `fsGroup`, nobody else can read it.
fn credential(pod: &Pod, text: String, mode: u32) -> File {
    let user = single_user(pod);
    let group = pod.spec.as_ref().and_then(|s| s.security_context.as_ref()).and_then(|s| s.fs_group);
    let mode = if user.is_some() || group.is_some() { 0o600 } else { mode };
    File { data: text.into_bytes(), mode, owner: user }
}

/// The user of all containers, if it is the same.
fn single_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let of_pod = spec.security_context.as_ref().and_then(|s| s.run_as_user);
    let mut users = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten())
        .map(|c| c.security_context.as_ref().and_then(|s| s.run_as_user).or(of_pod));
    let first = users.next()??;
    users.all(|u| u == Some(first)).then(|| u32::try_from(first).ok()).flatten()
}

/// The files of all parts of a projected volume, of which later ones replace earlier ones; or all their errors.
fn merge(parts: Vec<Result<Payload, String>>) -> Result<Payload, String> {
    let (mut files, mut errors) = (Payload::new(), Vec::new());
    for part in parts {
        match part {
            Ok(part) => files.extend(clean_paths(part)),
            Err(error) if errors.contains(&error) => {}
            Err(error) => errors.push(error),
        }
    }
    match errors.len() {
        0 => Ok(files),
        1 => Err(errors.concat()),
        _ => Err(format!("[{}]", errors.join(", "))),
    }
}

/// Selects keys of a ConfigMap or Secret as files.
fn select(
    kind: ObjectKind,
    mut data: BTreeMap<String, Vec<u8>>,
    items: Option<&Vec<KeyToPath>>,
    optional: bool,
    mode: u32,
    out: &mut Payload,
) -> Result<(), String> {
    match items.filter(|i| !i.is_empty()) {
        None => {
            for (k, data) in data {
                out.insert(k, File { data, mode, owner: None });
            }
        }
        Some(items) => {
            for i in items {
                let mode = i.mode.and_then(|m| u32::try_from(m).ok()).unwrap_or(mode);
                match data.get_mut(&i.key) {
                    Some(d) => {
                        out.insert(i.path.clone(), File { data: d.clone(), mode, owner: None });
                    }
                    None if optional => {}
                    None if kind == ObjectKind::Secret => {
                        return Err(format!("references non-existent secret key: {}", i.key));
                    }
                    None => return Err(format!("configmap references non-existent config key: {}", i.key)),
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn volumes_have_the_modes_of_the_kubelet_and_the_last_item_of_a_path() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let node =
            skep_pods_lifecycle::pod::sandbox::Node { data_dir: dir.path().into(), ..Default::default() };
        let api = skep_pods_api_client::Api::new(skep_memory_api::Api::start(), "n");
        let volumes = Volumes::new(api, node.into());
        let items = [("a", "metadata.uid"), ("./a", "metadata.name")]
            .map(|(path, field)| serde_json::json!({"path": path, "fieldRef": {"fieldPath": field}}));
        let pod = serde_json::json!({"metadata": {"namespace": "d", "name": "p", "uid": "u"}, "spec": {
            "containers": [{"name": "c", "volumeMounts": [{"name": "map", "mountPath": "/m"}, {"name": "own", "mountPath": "m/own"}]}],
            "volumes": [{"name": "map", "configMap": {"name": "none", "optional": true}}, {"name": "own", "downwardAPI": {"items": items}}]}});
        volumes.set_up(&serde_json::from_value(pod).unwrap(), None, &[]).await.unwrap();
        let at = |path: &str| dir.path().join(format!("pods/u/volumes/kubernetes.io~{path}"));
        for (path, mode) in
            [("configmap/map", 0o777), ("configmap/map/own", 0o755), ("downward-api/own", 0o1777)]
        {
            assert_eq!(at(path).metadata().unwrap().permissions().mode() & 0o7777, mode, "{path}");
        }
        assert_eq!(std::fs::read_to_string(at("downward-api/own/a")).unwrap(), "p");
    }

    #[test]
    fn a_projected_volume_names_the_missing_keys_of_all_parts() {
        let items = vec![KeyToPath { key: "k".into(), ..KeyToPath::default() }];
        let part = |kind| {
            let mut files = Payload::new();
            select(kind, BTreeMap::new(), Some(&items), false, 0, &mut files).map(|()| files)
        };
        let of_secret = "references non-existent secret key: k";
        assert_eq!(merge([ObjectKind::Secret, ObjectKind::Secret].map(part).into()), Err(of_secret.into()));
        let both = format!("[{of_secret}, configmap references non-existent config key: k]");
        assert_eq!(merge([ObjectKind::Secret, ObjectKind::ConfigMap].map(part).into()), Err(both));
    }

    #[test]
    fn a_token_is_renewed_by_its_age_and_after_a_jump_whatever_time_the_server_has() {
        let at = |seconds| Timestamp::from_second(seconds).unwrap();
        for server in [-7200, 0, 7200] {
            for (life, due) in [(3600, 2880), (1_000_000, 86_400)] {
                let (expires, life) = (at(server + life), SignedDuration::from_secs(life));
                let issued = IssuedToken { token: String::new(), expires, life };
                let token = Token { issued, requested: at(0), jumps: 1, is_refreshed: true };
                assert!(!token.is_due(at(due - 1), 1) && token.is_due(at(due), 1), "{server} {life}");
                assert!(token.is_due(at(1), 2));
            }
        }
    }
}
