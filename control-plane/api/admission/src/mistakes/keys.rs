//! Pure: finds the annotations and labels below `skep.dev` that have no effect.

use super::table::{Map, ROWS, Row};
use serde_json::Value;
use skep_object::json::{at, list};

/// Where objects have the metadata of the objects that are made from them, each with their kind.
const TEMPLATES: [(&str, &str); 4] = [
    ("/spec/template/metadata", "Pod"),
    ("/spec/jobTemplate/spec/template/metadata", "Pod"),
    ("/template/metadata", "Pod"),
    ("/spec/infrastructure", "Service"),
];

/// The characters of a key or value that a message quotes, and that are compared with known keys.
const QUOTED: usize = 80;

fn is_skeps(key: &str) -> bool {
    let rest = key.split_once('/').and_then(|(domain, _)| domain.strip_suffix("skep.dev"));
    rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

/// Whether a controller has copied the metadata of an object from another one.
pub(super) fn is_copy(kind: &str, object: &Value) -> bool {
    kind == "Endpoints"
        || list(object, "/metadata/ownerReferences").iter().any(|owner| owner["controller"] == true)
}

/// A phrase with cause and remedy for each mistake in the annotations and labels of an object and of its templates.
pub fn mistaken_keys(group: &str, kind: &str, object: &Value) -> Vec<String> {
    // An operator may pass on the keys of its objects to any kind.
    let is_known = !is_copy(kind, object)
        && (!group.contains('.') || group.ends_with(".k8s.io") || group.ends_with(".skep.dev"));
    let templates = || TEMPLATES.iter().filter_map(|(path, kind)| Some((at(object, path)?, *kind)));
    let mut found = Vec::new();
    for (metadata, place) in [(&object["metadata"], kind)].into_iter().chain(templates()) {
        for map in [Map::Annotation, Map::Label] {
            let (field, _) = map.names();
            for (key, value) in
                metadata[field].as_object().into_iter().flatten().filter(|(key, _)| is_skeps(key))
            {
                // Charts often give the same annotations to a workload and to its pods.
                let is_repeated =
                    templates().any(|(other, of)| of != place && other[field].get(key).is_some());
                let place = (is_known && !is_repeated).then_some(place);
                found.extend(mistake(map, key, value.as_str().unwrap_or_default(), place));
            }
        }
    }
    found.sort();
    found.dedup();
    found
}

fn mistake(map: Map, key: &str, value: &str, kind: Option<&str>) -> Option<String> {
    let (word, quoted) = (map.names().1, |text: &str| text.chars().take(QUOTED).collect::<String>());
    let fits = |row: &&Row| {
        row.kinds.is_empty() || kind.is_none_or(|kind| row.kinds.split(' ').any(|one| one == kind))
    };
    let rows = || ROWS.iter().filter(|row| row.key == key);
    if let Some(row) = rows().filter(fits).find(|row| row.map == map) {
        let wanted = row.values.wanted(key, value)?;
        return Some(format!("the {word} {key} is {:?}; it must be {wanted}", quoted(value)));
    }
    if let Some(row) = rows().find(fits) {
        return Some(format!("the {word} {key} has no effect; move it to the {}", row.map.names().0));
    }
    if let Some(row) = rows().find(|row| row.map == map).or_else(|| rows().next()) {
        let places = row.kinds.replace(' ', " or ").replace("Pod", "Pod or pod template");
        return Some(format!(
            "the {word} {key} has no effect here; move it to the {} of the {places}",
            row.map.names().0
        ));
    }
    let key = quoted(key);
    Some(format!("Skep has no {word} {key}; the nearest is {}", nearest(&key)))
}

/// The key for users that is most like a text. The name counts more than the domain, which is often left out.
fn nearest(text: &str) -> &'static str {
    fn name(key: &str) -> &str {
        key.split_once('/').map_or(key, |(_, name)| name)
    }
    let distance =
        |key: &&str| (strsim::damerau_levenshtein(name(text), name(key)), strsim::levenshtein(text, key));
    ROWS.iter()
        .filter(|row| !row.kinds.is_empty())
        .map(|row| row.key)
        .min_by_key(distance)
        .unwrap_or_default()
}
