//! Warnings about files of a volume that have the same path, or of which one is below the other.

use skep_object::budget::MAX_MESSAGES;
use skep_object::validation::At;
use std::collections::BTreeMap;

/// The sources of files: field, name in messages, and the field with the name of their object.
const SOURCES: [(&str, &str, &str); 3] = [
    ("configMap", "ConfigMap", "name"),
    ("secret", "Secret", "secretName"),
    ("downwardAPI", "DownwardAPI", ""),
];

/// The files of one volume so far: each path with a final slash, and how a message shows it.
struct Files<'a> {
    known: BTreeMap<String, String>,
    /// The beginning of each warning.
    start: String,
    warnings: &'a mut Vec<String>,
}

impl<'a> Files<'a> {
    fn new(warnings: &'a mut Vec<String>, volume: &At<'_, '_>, kind: &str) -> Self {
        let start = format!("volume {:?} ({kind}): overlapping paths", volume.get("name").text());
        Files { known: BTreeMap::new(), start, warnings }
    }

    fn add(&mut self, path: &str, origin: &str) {
        let path = path.trim_end_matches('/');
        let (key, shown) = (format!("{path}/"), format!("{path:?}{origin}"));
        let above = path.match_indices('/').filter_map(|(at, _)| self.known.get(&path[..=at]));
        let below = self.known.range(key.clone()..).take_while(|(other, _)| other.starts_with(&key));
        let room = MAX_MESSAGES.saturating_sub(self.warnings.len());
        let others = above.chain(below.map(|(_, other)| other)).take(room);
        self.warnings.extend(others.map(|other| format!("{}: {shown} with {other}", self.start)));
        self.known.entry(key).or_insert(shown);
    }

    fn add_items(&mut self, source: &At<'_, '_>, origin: &str) {
        source.get("items").items().for_each(|item| self.add(item.get("path").text(), origin));
    }
}

fn title(source: &At<'_, '_>, kind: &str, name: &str) -> String {
    if kind == "DownwardAPI" { kind.to_owned() } else { format!("{kind} {:?}", source.get(name).text()) }
}

pub(super) fn warn(warnings: &mut Vec<String>, volume: &At<'_, '_>) {
    for (field, kind, name) in SOURCES {
        let source = volume.get(field);
        if !source.get("items").is_empty() {
            Files::new(warnings, volume, &title(&source, kind, name)).add_items(&source, "");
        }
    }
    let projected = volume.get("projected");
    if !projected.present() {
        return;
    }
    let mut files = Files::new(warnings, volume, "Projected");
    for part in projected.get("sources").items() {
        for (field, kind, _) in SOURCES {
            let source = part.get(field);
            files.add_items(&source, &format!(" ({})", title(&source, kind, "name")));
        }
        let token = part.get("serviceAccountToken");
        if token.present() {
            files.add(token.get("path").text(), " (ServiceAccountToken)");
        }
    }
}
