//! One decoded input of the plan.

use serde::de::{IgnoredAny, MapAccess};
use serde::{Serialize, Serializer};
use skep_object::well_known::INGRESS_CLASS;
use skep_views::Text;
use skep_views::decode::{Field, Key, Mode};
use skep_views::ingress::{IngressSpec, Path};
use std::collections::BTreeMap;

/// What the plan keeps of an object, with a view of its spec.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Input<S> {
    /// The creation time, in seconds.
    pub(crate) created: i64,
    /// Only for Gateways and IngressClasses.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) uid: Text,
    /// Whether the status of an Ingress has an address.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_address: bool,
    /// Those that the gateway reads.
    #[serde(skip_serializing_if = "AnnotationMap::is_empty")]
    pub(crate) annotations: AnnotationMap,
    pub(crate) spec: S,
}

// The macro for views takes no generic struct.
impl<S: Field + Default> Field for Input<S> {
    fn from_map<'de, A: MapAccess<'de>>(mut map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        let mut input = Self::default();
        while let Some(Key(key)) = map.next_key()? {
            match &*key {
                "created" => input.created = map.next_value_seed(mode.at(&[]))?.unwrap_or_default(),
                "uid" => input.uid = map.next_value_seed(mode.at(&[]))?.unwrap_or_default(),
                "has_address" => input.has_address = map.next_value_seed(mode.at(&[]))?.unwrap_or_default(),
                "annotations" => input.annotations = map.next_value_seed(mode.at(&[]))?.unwrap_or_default(),
                "spec" => input.spec = map.next_value_seed(mode.at(&[]))?.unwrap_or_default(),
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(Some(input))
    }
}

impl<S: Field + Default> Input<S> {
    /// From the JSON of an input whose spec is a tree.
    pub(crate) fn decode(text: &str) -> Option<Self> {
        Mode::Lenient.decode(&mut serde_json::Deserializer::from_str(text)).ok()
    }
}

pub(crate) type IngressInput = Input<IngressSpec>;

impl IngressInput {
    /// The class that it names.
    pub(crate) fn class_name(&self) -> Option<&str> {
        self.spec.class_name.as_deref().or(self.annotations.get(INGRESS_CLASS))
    }

    /// The paths of all its rules.
    pub(crate) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.spec.rules.iter().flat_map(|rule| &rule.paths)
    }
}

/// Annotations. An Ingress may have thousands, and some are looked up for each of its paths, so this is no list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AnnotationMap(BTreeMap<Text, Text>);

impl AnnotationMap {
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(Text::as_str)
    }

    /// The value of a key, or an empty text.
    pub(crate) fn text(&self, key: &str) -> &str {
        self.get(key).unwrap_or_default()
    }

    pub(crate) fn has(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    pub(crate) fn is_true(&self, key: &str) -> bool {
        self.get(key) == Some("true")
    }

    /// Keys and values, sorted.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Of equal keys, the last one counts.
impl<'a> FromIterator<(&'a str, &'a str)> for AnnotationMap {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(entries: I) -> Self {
        let mut all = BTreeMap::new();
        all.extend(entries.into_iter().map(|(key, value)| (key.into(), value.into())));
        AnnotationMap(all)
    }
}

impl Serialize for AnnotationMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.serialize(serializer)
    }
}

impl Field for AnnotationMap {
    fn from_map<'de, A: MapAccess<'de>>(map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        Ok(BTreeMap::from_map(map, mode)?.map(AnnotationMap))
    }
}
