//! Fields that keep what other fields lose: unknown keys, or the difference between an invalid value and a missing one. In a network
//! policy, a missing field allows everything.

use crate::FromTree;
use crate::decode::{Field, Mode};
use serde::de::value::SeqAccessDeserializer;
use serde::de::{MapAccess, SeqAccess};
use serde::{Deserialize, Serialize};
use serde_json::{Number, Value};
use std::ops::Deref;

/// A JSON value of any type, which its reader checks and may quote; `null` if it is missing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Raw(pub Value);

impl Deref for Raw {
    type Target = Value;

    fn deref(&self) -> &Value {
        &self.0
    }
}

impl Field for Raw {
    fn from_text(text: &str) -> Option<Self> {
        Some(Raw(text.into()))
    }

    fn from_bool(value: bool) -> Option<Self> {
        Some(Raw(value.into()))
    }

    fn from_number(number: Number) -> Option<Self> {
        Some(Raw(number.into()))
    }

    fn from_list<'de, A: SeqAccess<'de>>(list: A, _: Mode) -> Result<Option<Self>, A::Error> {
        Ok(Some(Raw(Value::deserialize(SeqAccessDeserializer::new(list))?)))
    }

    fn from_map<'de, A: MapAccess<'de>>(map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        Ok(Value::from_map(map, mode)?.map(Raw))
    }
}

/// A view together with its tree, which also has the fields that the view does not know. An edit of the tree does not change the view.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct WithTree<V> {
    /// The tree, which is what is serialized.
    pub tree: Value,
    #[serde(skip)]
    view: V,
}

impl<V: FromTree> From<Value> for WithTree<V> {
    fn from(tree: Value) -> Self {
        WithTree { view: V::from_tree(&tree), tree }
    }
}

impl<V> Deref for WithTree<V> {
    type Target = V;

    fn deref(&self) -> &V {
        &self.view
    }
}

impl<V: FromTree> Field for WithTree<V> {
    fn from_map<'de, A: MapAccess<'de>>(map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        Ok(Value::from_map(map, mode)?.map(Self::from))
    }
}

/// A JSON object that is `None` only if it is missing or `null`. A value of another type counts as an object without fields.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Given<T>(pub Option<T>);

impl<T: Field + Default> Field for Given<T> {
    fn from_text(_: &str) -> Option<Self> {
        Some(Given(Some(T::default())))
    }

    fn from_bool(_: bool) -> Option<Self> {
        Some(Given(Some(T::default())))
    }

    fn from_number(_: Number) -> Option<Self> {
        Some(Given(Some(T::default())))
    }

    fn from_list<'de, A: SeqAccess<'de>>(list: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        Ok(Some(Given(Some(T::from_list(list, mode)?.unwrap_or_default()))))
    }

    fn from_map<'de, A: MapAccess<'de>>(map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        Ok(Some(Given(Some(T::from_map(map, mode)?.unwrap_or_default()))))
    }
}

/// A list that loses no entry: one that is `null` or of another type has the default value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entries<T>(Vec<T>);

impl<T> Deref for Entries<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T: Field + Default> Field for Entries<T> {
    fn from_list<'de, A: SeqAccess<'de>>(mut list: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        let mut all = Vec::new();
        while let Some(entry) = list.next_element_seed(mode.at::<T>(&[]))? {
            all.push(entry.unwrap_or_default());
        }
        Ok(Some(Entries(all)))
    }
}
