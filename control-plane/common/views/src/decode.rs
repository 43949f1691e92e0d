//! Lenient decoding in one pass, and the macros that declare views.
//!
//! Serde's derived decoders fail on `null` and on a wrong type. One such field would hide the whole object from all controllers.

use jiff::Timestamp;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use skep_object::{Object, Quantity};
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;

/// The type of a field of a view. Each function converts one type of JSON value; `None` stands for a value that does not fit.
pub(crate) trait Field: Sized {
    fn from_text(_: &str) -> Option<Self> {
        None
    }

    fn from_bool(_: bool) -> Option<Self> {
        None
    }

    fn from_integer(_: i64) -> Option<Self> {
        None
    }

    fn from_list<'de, A: SeqAccess<'de>>(list: A) -> Result<Option<Self>, A::Error> {
        IgnoredAny.visit_seq(list).map(|_| None)
    }

    fn from_map<'de, A: MapAccess<'de>>(map: A) -> Result<Option<Self>, A::Error> {
        IgnoredAny.visit_map(map).map(|_| None)
    }
}

/// Decodes the value that a path of keys leads to.
pub(crate) struct Lenient<T>(&'static [&'static str], PhantomData<T>);

impl<T> Lenient<T> {
    pub(crate) fn at(path: &'static [&'static str]) -> Self {
        Lenient(path, PhantomData)
    }
}

impl<'de, T: Field> DeserializeSeed<'de> for Lenient<T> {
    type Value = Option<T>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<T>, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, T: Field> Visitor<'de> for Lenient<T> {
    type Value = Option<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Option<T>, E> {
        Ok(None)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Option<T>, E> {
        Ok(None)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Option<T>, E> {
        Ok(T::from_bool(value).filter(|_| self.0.is_empty()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Option<T>, E> {
        Ok(T::from_integer(value).filter(|_| self.0.is_empty()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Option<T>, E> {
        Ok(i64::try_from(value).ok().and_then(T::from_integer).filter(|_| self.0.is_empty()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Option<T>, E> {
        Ok(T::from_text(value).filter(|_| self.0.is_empty()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Option<T>, A::Error> {
        Ok(T::from_list(list)?.filter(|_| self.0.is_empty()))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Option<T>, A::Error> {
        let Some((first, rest)) = self.0.split_first() else { return T::from_map(map) };
        let mut found = None;
        while let Some(Key(key)) = map.next_key()? {
            if key == *first {
                found = map.next_value_seed(Lenient::at(rest))?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }
}

/// A key of a JSON object, borrowed unless it has escapes.
#[derive(Deserialize)]
#[serde(transparent)]
pub(crate) struct Key<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);

/// Decodes the view of an object.
pub(crate) fn object<T: Field + Default>(object: &Object) -> T {
    let view = Lenient::at(&[]).deserialize(&mut serde_json::Deserializer::from_slice(object.body()));
    // The JSON was parsed when the object was created, so only a defect can cause an error.
    let view =
        view.inspect_err(|error| tracing::error!(object = object.meta().key(), %error, "invalid JSON"));
    view.ok().flatten().unwrap_or_default()
}

/// Implements [`Field`] for a struct, from the key of each field or a path of keys. Two paths must not begin with the same key.
macro_rules! fields {
    ($name:ty { $($field:ident = $key:literal $(/ $deeper:literal)*,)* }) => {
        impl $crate::decode::Field for $name {
            fn from_map<'de, A: serde::de::MapAccess<'de>>(mut map: A) -> Result<Option<Self>, A::Error> {
                let mut view = Self::default();
                while let Some($crate::decode::Key(key)) = map.next_key()? {
                    match &*key {
                        $($key => {
                            let seed = $crate::decode::Lenient::at(&[$($deeper),*]);
                            view.$field = map.next_value_seed(seed)?.unwrap_or_default();
                        })*
                        _ => _ = map.next_value::<serde::de::IgnoredAny>()?,
                    }
                }
                Ok(Some(view))
            }
        }
    };
}

/// Declares structs with public fields, each with its path in the JSON. A struct marked `: View` stands for a whole object.
macro_rules! views {
    ($(
        $(#[$doc:meta])*
        struct $name:ident $(: $view:ident)? {
            $($(#[$field_doc:meta])* $field:ident: $type:ty = $key:literal $(/ $deeper:literal)*,)*
        }
    )*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        pub struct $name {$(
            #[doc = concat!("`", $key, $(".", $deeper,)* "`.")]
            $(#[$field_doc])*
            pub $field: $type,
        )*}

        fields!($name { $($field = $key $(/ $deeper)*,)* });

        $(impl $crate::$view for $name {
            fn decode(object: &skep_object::Object) -> Self {
                $crate::decode::object(object)
            }
        })?
    )*};
}

/// Declares an enum for a string field. Its variants are named like the strings.
macro_rules! strings {
    ($(#[$doc:meta])* enum $name:ident { $($variant:ident),* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub enum $name {
            $(#[doc = concat!("`", stringify!($variant), "`.")] $variant,)*
            /// Missing, or another string.
            #[default]
            Other,
        }

        impl $name {
            /// The string in the JSON; empty for `Other`.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => stringify!($variant),)*
                    Self::Other => "",
                }
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                match text {
                    $(stringify!($variant) => Self::$variant,)*
                    _ => Self::Other,
                }
            }
        }

        impl $crate::decode::Field for $name {
            fn from_text(text: &str) -> Option<Self> {
                Some(text.into())
            }
        }
    };
}

/// Implements [`Field`] for a type that wraps another one.
macro_rules! wrapper {
    ($outer:ty, $wrap:expr) => {
        impl<T: Field> Field for $outer {
            fn from_text(text: &str) -> Option<Self> {
                T::from_text(text).map($wrap)
            }

            fn from_bool(value: bool) -> Option<Self> {
                T::from_bool(value).map($wrap)
            }

            fn from_integer(value: i64) -> Option<Self> {
                T::from_integer(value).map($wrap)
            }

            fn from_list<'de, A: SeqAccess<'de>>(list: A) -> Result<Option<Self>, A::Error> {
                Ok(T::from_list(list)?.map($wrap))
            }

            fn from_map<'de, A: MapAccess<'de>>(map: A) -> Result<Option<Self>, A::Error> {
                Ok(T::from_map(map)?.map($wrap))
            }
        }
    };
}

wrapper!(Option<T>, Some);
wrapper!(Box<T>, Box::new);

/// The elements of a list that are of the right type and pass a filter.
pub(crate) fn elements<'de, T: Field, A: SeqAccess<'de>>(
    mut list: A,
    is_kept: fn(&T) -> bool,
) -> Result<Box<[T]>, A::Error> {
    let mut all = Vec::new();
    while let Some(element) = list.next_element_seed(Lenient::at(&[]))? {
        all.extend(element.filter(is_kept));
    }
    Ok(exact(all))
}

/// Moves elements to a buffer of their size. Shrinking a buffer may free nothing, depending on the allocator.
pub(crate) fn exact<T>(mut elements: Vec<T>) -> Box<[T]> {
    let mut exact = Vec::with_capacity(elements.len());
    exact.append(&mut elements);
    exact.into()
}

impl<T: Field> Field for Box<[T]> {
    fn from_list<'de, A: SeqAccess<'de>>(list: A) -> Result<Option<Self>, A::Error> {
        elements(list, |_| true).map(Some)
    }
}

impl Field for bool {
    fn from_bool(value: bool) -> Option<Self> {
        Some(value)
    }
}

impl Field for i64 {
    fn from_integer(value: i64) -> Option<Self> {
        Some(value)
    }
}

impl Field for u16 {
    fn from_integer(value: i64) -> Option<Self> {
        value.try_into().ok()
    }
}

impl Field for String {
    fn from_text(text: &str) -> Option<Self> {
        Some(text.to_owned())
    }
}

impl Field for Timestamp {
    fn from_text(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Field for Quantity {
    fn from_text(text: &str) -> Option<Self> {
        Quantity::parse(text).ok()
    }

    fn from_integer(value: i64) -> Option<Self> {
        Self::from_text(&value.to_string())
    }
}

/// A JSON object that stays a tree.
impl Field for Value {
    fn from_map<'de, A: MapAccess<'de>>(map: A) -> Result<Option<Self>, A::Error> {
        Value::deserialize(MapAccessDeserializer::new(map)).map(Some)
    }
}

/// A JSON object of which only the presence matters. It takes no memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Present;

impl Field for Present {
    fn from_map<'de, A: MapAccess<'de>>(map: A) -> Result<Option<Self>, A::Error> {
        IgnoredAny.visit_map(map).map(|_| Some(Present))
    }
}
