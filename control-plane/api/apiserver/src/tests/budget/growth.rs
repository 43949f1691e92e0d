//! Ten times the input allocates at most 15 times the bytes: for a sample of all fields that `SKEP_SEED` chooses, for all of them with
//! `SKEP_TEST_LONG`, and for inputs that no schema describes.

use super::sites::{Filling, Site, sites};
use super::*;
use skep_api::apply::{self, OneVersion, Writer};
use skep_api::{FieldValidation, protobuf};
use skep_object::budget::{MAX_VALUES, bytes, values};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Above the number of errors that are collected. Tables that double have eight times the room for the larger size.
const SIZES: [usize; 2] = [170, 1700];
const GROWTH: usize = 15;
/// Fields are tried at the limits of a request if the two sizes predict more than this for it, in bytes.
const SUSPICIOUS: usize = MEMORY * 3 / 4;
/// Numbers of strings and of other fields in a sample.
const SAMPLE: (usize, usize) = (2, 5);

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
enum Write {
    Create,
    Yaml,
    Protobuf,
    Update,
    MergePatch,
    StrategicPatch,
    JsonPatch,
    Apply,
}

/// The object as it would be stored, whether it is valid or not.
fn as_stored(site: &Site, mut object: Value, write: Write) -> Value {
    let (row, api_version) = (&site.row, &site.row.gvk.api_version());
    let schema = row.schema().unwrap();
    let writer =
        Writer { manager: "m", api_version, subresource: "", reset: &[], now: "2026-01-01T00:00:00Z" };
    if write == Write::Apply {
        object = apply::apply(schema, None, &object, &writer, false, &OneVersion).unwrap_or(object);
    }
    let _ = row.check(&mut object, &[], FieldValidation::Ignore);
    let _ = row.apply_defaults(&mut object);
    if write != Write::Apply {
        let managed = apply::track(schema, None, &mut object, &writer, &OneVersion).unwrap();
        apply::put_managed(&mut object, managed, None);
    }
    object["metadata"]["name"] = site.name().into();
    object
}

/// A dry run that writes a field with a size. What it replaces has the same size, and half of the items. None if the kind does not
/// support it.
async fn cost(server: &TestServer, site: &Site, write: Write, size: usize) -> Option<Cost> {
    let (row, mut object) = (&site.row, site.object(0, size));
    let created = match write {
        Write::Create => Some((JSON, object.to_string().into_bytes())),
        Write::Yaml => Some((YAML, skep_object::yaml::document(&object))),
        Write::Protobuf => Some((
            protobuf::MEDIA_TYPE,
            protobuf::encode(&object, &row.gvk.api_version(), &row.gvk.kind).ok()?,
        )),
        Write::StrategicPatch if row.custom.is_some() => return None,
        _ => None,
    };
    if let Some((media_type, body)) = created {
        return Some(server.cost("POST", &format!("{}?dryRun=All", collection(row)), media_type, body).await);
    }
    let mut stored = as_stored(site, site.object(size / 2, size), write);
    // Larger objects cannot be stored.
    if values(&stored) > MAX_VALUES {
        let fitting = size * (MAX_VALUES / 100 * 95) / values(&stored);
        stored = as_stored(site, site.object(size / 2, fitting), write);
    }
    let revision = server.plant(row, stored).await;
    object["metadata"]["resourceVersion"] = revision.to_string().into();
    let top = &site.path[0];
    let (method, media_type, body) = match write {
        Write::MergePatch => ("PATCH", MERGE, object),
        Write::StrategicPatch => ("PATCH", STRATEGIC, object),
        Write::JsonPatch => {
            ("PATCH", JSON_PATCH, json!([{"op": "add", "path": format!("/{top}"), "value": object[top]}]))
        }
        Write::Apply => ("PATCH", APPLY, object),
        _ => ("PUT", JSON, object),
    };
    let status = if top == "status" && row.subresource("status").is_some() { "/status" } else { "" };
    let path = format!("{}/{}{status}?dryRun=All&fieldManager=m", collection(row), site.name());
    Some(server.cost(method, &path, media_type, body.to_string()).await)
}

/// The size of a field with which its object is just within the limits of a request.
fn largest(site: &Site) -> usize {
    let object = site.object(0, SIZES[1]);
    let within = |limit: usize, size: usize| limit / 100 * 97 * SIZES[1] / size;
    within(MAX_VALUES, values(&object)).min(within(BODY, bytes(&object)))
}

/// Writes the largest value of a field, and smaller ones until its defaults and `managedFields` fit too.
async fn fits_at_the_limits(server: &TestServer, site: &Site, write: Write) {
    for percent in [100, 70, 45] {
        let Some(cost) = cost(server, site, write, largest(site) * percent / 100).await else { return };
        assert!(cost.usage.peak <= MEMORY, "{site} at {percent} %: {} MiB", cost.usage.peak >> 20);
        if cost.code != 413 {
            return;
        }
    }
}

#[tokio::test]
async fn an_apply_of_small_objects_fits_at_the_limits() {
    let server = server().await;
    let all = sites(&server.server.registry().caches().table());
    let site = all.iter().find(|site| site.to_string() == "widgets spec.free Equal").unwrap();
    fits_at_the_limits(&server, site, Write::Apply).await;
}

async fn fields_grow_in_proportion(write: Write) {
    let server = server().await;
    let seed = skep_testing::run::seed().map(|seed| seed.to_string()).unwrap_or_default();
    let mut all = sites(&server.server.registry().caches().table());
    assert!(all.len() > 1000, "{} fields", all.len());
    all.sort_by_cached_key(|site| {
        let mut hasher = DefaultHasher::new();
        (&seed, write, site.to_string()).hash(&mut hasher);
        hasher.finish()
    });
    let (mut texts, mut others): (Vec<Site>, Vec<Site>) = all.into_iter().partition(Site::is_text);
    if !is_long() {
        texts.truncate(SAMPLE.0);
        others.truncate(SAMPLE.1);
    }
    let mut faults = Vec::new();
    for site in others.iter().chain(&texts) {
        let Some(small) = cost(&server, site, write, SIZES[0]).await else { continue };
        let Some(large) = cost(&server, site, write, SIZES[1]).await else { continue };
        assert!(!matches!(large.code, 404 | 405 | 415), "{site}: {}", large.text);
        if large.usage.total > GROWTH * small.usage.total {
            faults.push(format!("{site}: {} and {} bytes", small.usage.total, large.usage.total));
        }
        // That takes seconds for each field.
        if is_long() && !site.is_text() && site.filling != Filling::Deep {
            let each = large.usage.peak.saturating_sub(small.usage.peak) / (SIZES[1] - SIZES[0]);
            if each * largest(site) > SUSPICIOUS {
                fits_at_the_limits(&server, site, write).await;
            }
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

macro_rules! writes {
    ($($name:ident: $write:ident,)*) => {
        $(#[tokio::test]
        async fn $name() {
            fields_grow_in_proportion(Write::$write).await;
        })*
    };
}

writes! {
    creates: Create,
    creates_in_yaml: Yaml,
    creates_in_protobuf: Protobuf,
    updates: Update,
    merge_patches: MergePatch,
    strategic_patches: StrategicPatch,
    json_patches: JsonPatch,
    applies: Apply,
}

/// A request to a collection or, with a stored object, to that.
struct Case {
    plural: &'static str,
    stored: Option<Value>,
    media_type: &'static str,
    body: String,
}

async fn grows_in_proportion(code: u16, case: impl Fn(usize) -> Case) {
    let server = server().await;
    let mut totals = Vec::new();
    for size in SIZES {
        let Case { plural, stored, media_type, body } = case(size);
        let row = server.row(plural);
        let (method, name) = if stored.is_some() { ("PATCH", "/x") } else { ("POST", "") };
        if let Some(stored) = stored {
            server.plant(&row, stored).await;
        }
        let path = format!("{}{name}?dryRun=All&fieldManager=m", collection(&row));
        let cost = server.cost(method, &path, media_type, body).await;
        cost.is(code, "");
        totals.push(cost.usage.total);
    }
    assert!(totals[1] <= GROWTH * totals[0], "{totals:?}");
}

fn create(plural: &'static str, body: impl ToString) -> Case {
    Case { plural, stored: None, media_type: JSON, body: body.to_string() }
}

fn widget(spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "x"}, "spec": spec})
}

#[tokio::test]
async fn duplicate_keys_below_a_long_key() {
    grows_in_proportion(201, |size| {
        let twice: Vec<String> = names(size).map(|name| format!(r#""{name}":0,"{name}":0"#)).collect();
        let (key, twice) = ("a".repeat(8 * size), twice.join(","));
        create("configmaps", format!(r#"{{"metadata":{{"name":"x"}},"{key}":{{{twice}}}}}"#))
    })
    .await;
}

#[tokio::test]
async fn unknown_fields_below_a_long_key() {
    grows_in_proportion(422, |size| {
        create("widgets", widget(json!({"nested": {"a".repeat(8 * size): {"b": fields(size, &0.into())}}})))
    })
    .await;
}

#[tokio::test]
async fn owners_that_all_are_controllers() {
    grows_in_proportion(422, |size| {
        let owner =
            |name| json!({"apiVersion": "v1", "kind": "Pod", "name": name, "uid": name, "controller": true});
        let owners: Value = names(size).map(owner).collect();
        create("configmaps", json!({"metadata": {"name": "x", "ownerReferences": owners}}))
    })
    .await;
}

#[tokio::test]
async fn scopes_of_a_quota() {
    grows_in_proportion(422, |size| {
        let scopes: Value = names(size).collect();
        create(
            "resourcequotas",
            json!({"metadata": {"name": "x"}, "spec": {"hard": {"cpu": "1"}, "scopes": scopes}}),
        )
    })
    .await;
}

#[tokio::test]
async fn changed_addresses_of_a_service() {
    grows_in_proportion(422, |size| {
        let spec = |first| json!({"clusterIP": name(first), "clusterIPs": (first..first + size).map(name).collect::<Value>()});
        let stored = json!({"metadata": {"name": "x"}, "spec": spec(0)});
        Case { plural: "services", stored: Some(stored), media_type: MERGE, body: json!({"spec": spec(1)}).to_string() }
    })
    .await;
}

#[tokio::test]
async fn entries_of_many_managers() {
    for operation in ["Update", "Apply"] {
        grows_in_proportion(201, |size| {
            let entry = |name: String| ownership(&name, operation, "v1", json!({format!("f:{name}"): {}}));
            let entries: Value = names(size).map(entry).collect();
            let data = fields(size, &"".into());
            create("configmaps", json!({"metadata": {"name": "x", "managedFields": entries}, "data": data}))
        })
        .await;
    }
}

#[tokio::test]
async fn entries_of_many_versions() {
    grows_in_proportion(200, |size| {
        let entries: Value =
            names(size).map(|name| ownership("o", "Update", &name, json!({"f:data": {}}))).collect();
        let stored =
            json!({"metadata": {"name": "x", "managedFields": entries}, "data": fields(size, &"".into())});
        Case {
            plural: "configmaps",
            stored: Some(stored),
            media_type: MERGE,
            body: r#"{"data":{"b":""}}"#.into(),
        }
    })
    .await;
}

#[tokio::test]
async fn conflicts_below_a_long_key() {
    grows_in_proportion(409, |size| {
        let key = "a".repeat(8 * size);
        let owned: Value = names(size).map(|name| (format!("f:{name}"), json!({}))).collect();
        let owned = json!({"f:spec": {"f:free": {format!("f:{key}"): owned}}});
        let with = |value: u8| widget(json!({"free": {&key: fields(size, &value.into())}}));
        let mut stored = with(0);
        stored["metadata"]["managedFields"] = json!([ownership("o", "Apply", "example.com/v1", owned)]);
        Case { plural: "widgets", stored: Some(stored), media_type: APPLY, body: with(1).to_string() }
    })
    .await;
}

#[tokio::test]
async fn applies_beside_many_managers() {
    grows_in_proportion(200, |size| {
        let entry =
            |name: String| ownership(&name, "Apply", "v1", json!({"f:data": {format!("f:{name}"): {}}}));
        let entries: Value = names(size).chain(["m".to_owned()]).map(entry).collect();
        let stored =
            json!({"metadata": {"name": "x", "managedFields": entries}, "data": fields(size, &"".into())});
        let body = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}}).to_string();
        Case { plural: "configmaps", stored: Some(stored), media_type: APPLY, body }
    })
    .await;
}

#[tokio::test]
async fn patches_of_the_same_item() {
    grows_in_proportion(413, |size| {
        let variables: Value = names(size).map(|name| json!({"name": name})).collect();
        let stored =
            json!({"metadata": {"name": "x"}, "spec": {"containers": [{"name": "c", "env": variables}]}});
        let item = json!({"name": "c", "env": [{"name": "b"}]});
        let body = json!({"spec": {"containers": vec![item; size]}}).to_string();
        Case { plural: "pods", stored: Some(stored), media_type: STRATEGIC, body }
    })
    .await;
}

#[tokio::test]
async fn properties_of_a_schema_below_a_long_name() {
    grows_in_proportion(201, |size| {
        let list = json!({"type": "array", "items": {"type": "string"}});
        let inner = json!({"type": "object", "properties": fields(size, &list)});
        let spec = json!({"type": "object", "properties": {"a".repeat(8 * size): inner}});
        create("customresourcedefinitions", definition("Gadget", spec))
    })
    .await;
}
