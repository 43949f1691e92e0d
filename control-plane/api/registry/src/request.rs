//! Request attributes ([`RequestInfo`]), parsed by upstream's rules (`apiserver/pkg/endpoints/request`), and the user
//! ([`UserInfo`]).

use serde_json::{Value, json};
use skep_api::expressions::conditions::Access;
use std::collections::BTreeMap;

/// A user (`authentication.k8s.io` `UserInfo`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserInfo {
    /// `system:serviceaccount:NS:NAME`, `system:node:N`, a certificate's common name.
    pub name: String,
    /// Unique id, if the authenticator provides one.
    pub uid: String,
    /// Groups, `system:authenticated` or `system:unauthenticated` among them.
    pub groups: Vec<String>,
    /// Extra fields of the authenticator.
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// A user in these groups and in `system:authenticated`.
    pub fn new(name: impl Into<String>, groups: &[&str]) -> Self {
        let mut groups: Vec<String> = groups.iter().map(|g| (*g).to_owned()).collect();
        if !groups.iter().any(|g| g == "system:authenticated") {
            groups.push("system:authenticated".into());
        }
        UserInfo { name: name.into(), groups, ..UserInfo::default() }
    }

    /// Whether the user is in a group.
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|g| g == group)
    }
}

/// Attributes of a request, for authorization, routing and metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestInfo {
    /// `get`, `list`, `watch`, `create`, `update`, `patch`, `delete`, `deletecollection`; for non-resource paths the lower-case
    /// method.
    pub verb: String,
    /// API group, empty for core.
    pub group: String,
    /// API version.
    pub version: String,
    /// Plural lower-case name.
    pub resource: String,
    /// Subresource, or empty.
    pub subresource: String,
    /// Namespace, or empty.
    pub namespace: String,
    /// Name of the object, or empty.
    pub name: String,
    /// The URL path.
    pub path: String,
    /// Whether this is a resource request; otherwise only `verb` and `path` are set.
    pub is_resource: bool,
    /// The path after the subresource (`proxy/metrics` → `metrics`), without a leading slash.
    pub rest: String,
    /// The field selector of a list, watch or deletecollection, or empty.
    pub fields: String,
    /// Its label selector, or empty.
    pub labels: String,
    /// How the path gives these attributes.
    pub spelling: Spelling,
}

/// What tells paths with equal attributes apart; a resource has only some of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spelling {
    /// Whether the path has an empty segment that no attribute shows.
    pub has_gap: bool,
    /// Whether the verb is a segment of the path: `watch` or `proxy`.
    pub has_verb: bool,
    /// Whether the resource follows `namespaces/NAME`.
    pub is_below_namespace: bool,
    /// Whether the path has the name, and not a field selector.
    pub has_name: bool,
}

impl RequestInfo {
    /// Parses method, path and query. As upstream, the path is decoded first, and its empty segments count.
    pub fn parse(method: &str, path: &str, query: &str) -> Self {
        let mut info =
            RequestInfo { verb: method.to_lowercase(), path: path.to_owned(), ..RequestInfo::default() };
        let decoded = decode(path);
        let segments: Vec<&str> = decoded.trim_matches('/').split('/').collect();
        info.spelling.has_gap = decoded.starts_with("//");
        let mut parts = match segments.as_slice() {
            ["api", rest @ ..] if rest.len() >= 2 => rest,
            ["apis", group, rest @ ..] if rest.len() >= 2 => {
                info.group = (*group).to_owned();
                info.spelling.has_gap |= group.is_empty();
                rest
            }
            _ => {
                info.spelling.has_gap |= segments.len() > 1 && segments.contains(&"");
                return info;
            }
        };
        info.is_resource = true;
        info.version = parts[0].to_owned();
        parts = &parts[1..];
        info.verb = match method {
            "POST" => "create",
            "GET" | "HEAD" => "get",
            "PUT" => "update",
            "PATCH" => "patch",
            "DELETE" => "delete",
            _ => "",
        }
        .to_owned();
        if matches!(parts[0], "watch" | "proxy") && parts.len() > 1 {
            (info.verb, info.spelling.has_verb) = (parts[0].to_owned(), true);
            parts = &parts[1..];
        }
        if parts[0] == "namespaces" && parts.len() > 1 {
            info.namespace = parts[1].to_owned();
            if parts.len() > 2 && !matches!(parts[2], "status" | "finalize") {
                info.spelling.is_below_namespace = true;
                parts = &parts[2..];
            }
        }
        let part = |at: usize| parts.get(at).copied().unwrap_or_default().to_owned();
        (info.resource, info.name) = (part(0), part(1));
        info.spelling.has_name = !info.name.is_empty();
        if info.verb != "proxy" {
            info.subresource = part(2);
            info.rest = parts.get(3..).unwrap_or_default().join("/");
        }
        if info.name.is_empty() {
            match info.verb.as_str() {
                "get" => {
                    let watch = param(query, "watch").is_some_and(|v| is_true(&v));
                    info.verb = if watch { "watch" } else { "list" }.into();
                }
                "delete" => info.verb = "deletecollection".into(),
                _ => {}
            }
        }
        if matches!(info.verb.as_str(), "list" | "watch" | "deletecollection") {
            info.fields = param(query, "fieldSelector").unwrap_or_default();
            info.labels = param(query, "labelSelector").unwrap_or_default();
        }
        // A selector for one name makes this a request for that object. Permissions for single objects do not allow to delete a
        // collection, whatever its selector.
        if info.name.is_empty()
            && info.verb != "deletecollection"
            && let Ok(selector) = skep_object::FieldSelector::parse(&info.fields)
            && let Some(name) = selector.required("metadata.name")
            && skep_object::names::path_segment(name, false).is_empty()
        {
            info.name = name.to_owned();
        }
        info
    }

    /// Group and plural name.
    pub fn group_resource(&self) -> skep_object::GroupResource {
        skep_object::GroupResource::new(self.group.clone(), self.resource.clone())
    }

    /// Whether the request only reads.
    pub fn is_read_only(&self) -> bool {
        matches!(self.verb.as_str(), "get" | "list" | "watch" | "head" | "options")
    }
}

/// The first value of a query parameter, decoded.
pub fn param(query: &str, name: &str) -> Option<String> {
    query.split('&').find_map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decode_plus(key) == name).then(|| decode_plus(value))
    })
}

/// All values of a query parameter, decoded, in their order.
pub fn params(query: &str, name: &str) -> Vec<String> {
    query
        .split('&')
        .filter_map(|pair| {
            let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode_plus(key) == name).then(|| decode_plus(value))
        })
        .collect()
}

/// Parses a boolean parameter as the API machinery does: everything except `0` and `false` is true.
pub fn is_true(text: &str) -> bool {
    text != "0" && !text.eq_ignore_ascii_case("false")
}

fn decode_plus(text: &str) -> String {
    if text.contains('+') { decode(&text.replace('+', " ")) } else { decode(text) }
}

/// Percent-decodes a text; invalid escapes are kept.
pub fn decode(text: &str) -> String {
    if !text.contains('%') {
        return text.to_owned();
    }
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        let hex = |b: u8| (b as char).to_digit(16);
        match (bytes[at], bytes.get(at + 1).copied().and_then(hex), bytes.get(at + 2).copied().and_then(hex))
        {
            (b'%', Some(high), Some(low)) => {
                out.push((high * 16 + low) as u8);
                at += 3;
            }
            (byte, _, _) => {
                out.push(byte);
                at += 1;
            }
        }
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// A user as reviews show it.
pub fn user_value(user: &UserInfo) -> Value {
    let mut out = json!({"username": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        out["uid"] = user.uid.as_str().into();
    }
    if !user.extra.is_empty() {
        out["extra"] = json!(user.extra);
    }
    out
}

impl<'a> From<&'a RequestInfo> for Access<'a> {
    fn from(info: &'a RequestInfo) -> Self {
        if info.is_resource {
            Access::Resource {
                verb: &info.verb,
                group: &info.group,
                resource: &info.resource,
                subresource: &info.subresource,
                namespace: &info.namespace,
                name: &info.name,
                fields: &info.fields,
                labels: &info.labels,
            }
        } else {
            Access::Path { verb: &info.verb, path: &info.path }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_info_is_parsed_as_upstream() {
        // method, path, query → verb, group, version, namespace, resource, subresource, name
        for (method, path, query, want) in [
            ("GET", "/api/v1/namespaces/d/pods/a", "", "get//v1/d/pods//a"),
            ("GET", "/api/v1/namespaces/d/pods", "", "list//v1/d/pods//"),
            ("GET", "/api/v1/pods", "watch=true", "watch//v1//pods//"),
            ("GET", "/api/v1/pods", "watch=0", "list//v1//pods//"),
            ("GET", "/api/v1/pods", "watch=fALSE", "list//v1//pods//"),
            ("GET", "/api/v1/pods", "watch=f", "watch//v1//pods//"),
            ("GET", "/api/v1/watch/pods", "", "watch//v1//pods//"),
            ("GET", "/api/v1/namespaces", "", "list//v1//namespaces//"),
            ("GET", "/api/v1/namespaces/d", "", "get//v1/d/namespaces//d"),
            ("PUT", "/api/v1/namespaces/d/finalize", "", "update//v1/d/namespaces/finalize/d"),
            ("PUT", "/api/v1/namespaces/d/status", "", "update//v1/d/namespaces/status/d"),
            ("POST", "/apis/apps/v1/namespaces/d/deployments", "", "create/apps/v1/d/deployments//"),
            (
                "PATCH",
                "/apis/apps/v1/namespaces/d/deployments/a/scale",
                "",
                "patch/apps/v1/d/deployments/scale/a",
            ),
            ("DELETE", "/api/v1/namespaces/d/pods", "", "deletecollection//v1/d/pods//"),
            (
                "DELETE",
                "/api/v1/namespaces/d/pods",
                "fieldSelector=metadata.name%3Da",
                "deletecollection//v1/d/pods//",
            ),
            ("GET", "/api/v1/nodes/n/proxy/a/b", "", "get//v1//nodes/proxy/n"),
            ("GET", "/api/v1/proxy/nodes/n/a/b", "", "proxy//v1//nodes//n"),
            ("GET", "/api/v1/namespaces/d/pods/a%2Flog", "", "get//v1/d/pods/log/a"),
            ("GET", "/api/v1/namespaces//pods/", "", "list//v1//pods//"),
            ("GET", "/api/v1//pods", "", "get//v1////pods"),
            ("GET", "/api/v1/pods", "fieldSelector=metadata.name%3Da&watch=1", "watch//v1//pods//a"),
        ] {
            let i = RequestInfo::parse(method, path, query);
            let got = [&i.verb, &i.group, &i.version, &i.namespace, &i.resource, &i.subresource, &i.name]
                .map(String::as_str)
                .join("/");
            assert_eq!(got, want, "{method} {path}?{query}");
            assert!(i.is_resource);
        }
        for path in ["/", "/healthz", "/api", "/api/v1", "/apis", "/apis/apps", "/apis/apps/v1", "/version"] {
            let i = RequestInfo::parse("GET", path, "");
            assert!(!i.is_resource, "{path}");
            assert_eq!((i.verb.as_str(), i.path.as_str()), ("get", path));
        }
    }

    #[test]
    fn path_after_the_subresource_is_kept() {
        assert_eq!(RequestInfo::parse("GET", "/api/v1/nodes/n/proxy/a/b", "").rest, "a/b");
    }

    #[test]
    fn escapes_are_decoded() {
        assert_eq!(decode("a%2Fb%zz%4"), "a/b%zz%4");
        assert_eq!(param("a=1&b=x+y%2C", "b").as_deref(), Some("x y,"));
        assert_eq!(params("c=a&c=b", "c"), ["a", "b"]);
        assert_eq!(RequestInfo::parse("GET", "/api/v1/namespaces/d/pods/a%3Ab", "").name, "a:b");
    }
}
