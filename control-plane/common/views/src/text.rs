//! Compact strings and maps of strings.

use crate::decode::{Field, Key, Mode, exact};
use serde::de::MapAccess;
use serde::{Serialize, Serializer};
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;

/// An immutable string, empty if its field is missing. Unlike `Box<str>`, it can be compared with a literal.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct Text(Box<str>);

impl Text {
    /// The string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The string, unless it is empty.
    pub fn non_empty(&self) -> Option<&str> {
        (!self.0.is_empty()).then_some(&self.0)
    }
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for Text {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Self {
        Text(text.into())
    }
}

impl From<Text> for Box<str> {
    fn from(text: Text) -> Self {
        text.0
    }
}

impl PartialEq<str> for Text {
    fn eq(&self, other: &str) -> bool {
        *self.0 == *other
    }
}

impl PartialEq<&str> for Text {
    fn eq(&self, other: &&str) -> bool {
        *self.0 == **other
    }
}

impl fmt::Display for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.0, f)
    }
}

impl Field for Text {
    fn from_text(text: &str) -> Option<Self> {
        Some(text.into())
    }
}

/// A small map of strings in the order of the JSON, which is sorted by key. A value that is no string is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TextMap(Box<[(Text, Text)]>);

impl TextMap {
    /// The value of a key.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.iter().find(|(known, _)| *known == key).map(|(_, value)| value)
    }

    /// Keys and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Whether the map has no keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl<'a> FromIterator<(&'a str, &'a str)> for TextMap {
    fn from_iter<I: IntoIterator<Item = (&'a str, &'a str)>>(entries: I) -> Self {
        TextMap(entries.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    }
}

impl From<Vec<(Text, Text)>> for TextMap {
    fn from(entries: Vec<(Text, Text)>) -> Self {
        TextMap(exact(entries))
    }
}

impl Serialize for TextMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl Field for TextMap {
    fn from_map<'de, A: MapAccess<'de>>(mut map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        let mut entries: Vec<(Text, Text)> = Vec::new();
        while let Some(Key(key)) = map.next_key()? {
            entries.push(((&*key).into(), map.next_value_seed(mode.at(&[]))?.unwrap_or_default()));
        }
        Ok(Some(entries.into()))
    }
}

/// The entries whose values are of the right type.
impl<T: Field> Field for BTreeMap<Text, T> {
    fn from_map<'de, A: MapAccess<'de>>(mut map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        let mut all = BTreeMap::new();
        while let Some(Key(key)) = map.next_key()? {
            all.extend(map.next_value_seed(mode.at(&[]))?.map(|value| (Text::from(&*key), value)));
        }
        Ok(Some(all))
    }
}
