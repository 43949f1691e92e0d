//! Lists and maps for which empty differs from absent: most are then an error. Decoding drops all other empty ones.

use serde_json::{Map, Value};

/// The end of the name of a type, and the fields that lead from it to such a list or map.
const KEPT: &[(&str, &[&str])] = &[
    (".HPAScalingRules", &["policies"]),
    // Only in a new pod; elsewhere defaulting drops it.
    (".PodSpec", &["overhead"]),
    (".PodSpec", &["resources", "claims"]),
    // An update that omits it keeps the old list.
    (".PodStatus", &["resourceClaimStatuses"]),
    (".EphemeralContainer", &["ports"]),
    (".EphemeralContainer", &["resizePolicy"]),
    (".EphemeralContainer", &["resources", "claims"]),
    (".EphemeralContainer", &["resources", "limits"]),
    (".EphemeralContainer", &["resources", "requests"]),
    (".PersistentVolumeClaimTemplate", &["metadata", "finalizers"]),
    (".PersistentVolumeClaimTemplate", &["metadata", "managedFields"]),
    (".PersistentVolumeClaimTemplate", &["metadata", "ownerReferences"]),
    (".JSONSchemaProps", &["dependencies"]),
    // Only beside the subresource `status`; elsewhere defaulting drops them.
    (".CustomResourceValidation", &["openAPIV3Schema", "allOf"]),
    (".CustomResourceValidation", &["openAPIV3Schema", "anyOf"]),
    (".CustomResourceValidation", &["openAPIV3Schema", "oneOf"]),
    (".CustomResourceValidation", &["openAPIV3Schema", "enum"]),
    (".CustomResourceValidation", &["openAPIV3Schema", "definitions"]),
    (".CustomResourceValidation", &["openAPIV3Schema", "patternProperties"]),
    (".CustomResourceValidation", &["openAPIV3Schema", "x-kubernetes-list-map-keys"]),
];

/// The empty lists and maps of a structure that validation must see.
pub(crate) struct KeptEmpty(Vec<(&'static [&'static str], Value)>);

/// Whether it is an empty list or map.
pub fn is_empty(value: &Value) -> bool {
    value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(Map::is_empty)
}

impl KeptEmpty {
    /// Finds them in a structure of this type, before it is normalized.
    pub(crate) fn of(type_name: &str, structure: &Map<String, Value>) -> Self {
        let found = KEPT.iter().filter(|(end, _)| type_name.ends_with(end)).filter_map(|&(_, path)| {
            let (first, rest) = path.split_first()?;
            let value = rest.iter().try_fold(structure.get(*first)?, |value, name| value.get(name))?;
            is_empty(value).then(|| (path, value.clone()))
        });
        KeptEmpty(found.collect())
    }

    /// Adds them to the normalized structure.
    pub(crate) fn restore(self, structure: &mut Map<String, Value>) {
        for (path, value) in self.0 {
            let Some((last, parents)) = path.split_last() else { continue };
            if let Some(parent) =
                parents.iter().try_fold(&mut *structure, |map, name| map.get_mut(*name)?.as_object_mut())
            {
                parent.insert((*last).to_owned(), value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Node, Schemas};

    #[test]
    fn every_row_names_a_list_or_map() {
        let schemas = Schemas::builtin();
        for (end, path) in KEPT {
            let within = schemas.types().iter().find(|one| one.name.ends_with(end)).unwrap();
            let found = schemas.get(&within.name).unwrap().at(&path.join(".")).unwrap();
            assert!(matches!(found.node(), Node::List(..) | Node::Map(..)), "{end} {path:?}");
        }
    }
}
