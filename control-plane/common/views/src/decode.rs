//! Decoding in one pass.
//!
//! Serde's derived decoders fail on `null` and on a wrong type. One such field would hide the whole object from all controllers.

use jiff::Timestamp;
use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Number, Value};
use skep_object::{Object, Quantity};
use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::net::IpAddr;

// The macros expand in crates that need not depend on these.
#[doc(hidden)]
pub use {serde, serde_json, skep_object};

/// The type of a field of a view. Each function converts one type of JSON value; `None` stands for a value that does not fit.
pub trait Field: Sized {
    /// Converts a string.
    fn from_text(_: &str) -> Option<Self> {
        None
    }

    /// Converts a boolean.
    fn from_bool(_: bool) -> Option<Self> {
        None
    }

    /// Converts an integer.
    fn from_integer(_: i64) -> Option<Self> {
        None
    }

    /// Converts a number. Most types take only integers.
    fn from_number(number: Number) -> Option<Self> {
        Self::from_integer(number.as_i64()?)
    }

    /// Converts a list.
    fn from_list<'de, A: SeqAccess<'de>>(list: A, _: Mode) -> Result<Option<Self>, A::Error> {
        IgnoredAny.visit_seq(list).map(|_| None)
    }

    /// Converts an object.
    fn from_map<'de, A: MapAccess<'de>>(map: A, _: Mode) -> Result<Option<Self>, A::Error> {
        IgnoredAny.visit_map(map).map(|_| None)
    }
}

/// What happens with a value that does not fit its field. A field that is missing or `null` has its default value in both modes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The value counts as missing.
    Lenient,
    /// Decoding fails.
    Strict,
}

impl Mode {
    /// The decoder of the value that a path of keys leads to.
    pub fn at<T>(self, path: &'static [&'static str]) -> Decoder<T> {
        Decoder { mode: self, path, field: PhantomData }
    }

    /// Decodes a whole value.
    pub fn decode<'de, T: Field + Default, D: Deserializer<'de>>(self, json: D) -> Result<T, D::Error> {
        Ok(self.at::<T>(&[]).deserialize(json)?.unwrap_or_default())
    }

    fn misfit<E: Error>(self, found: Unexpected<'_>) -> Result<(), E> {
        if self == Mode::Strict { Err(E::invalid_type(found, &"the type of the field")) } else { Ok(()) }
    }
}

/// Decodes the value that a path of keys leads to.
pub struct Decoder<T> {
    mode: Mode,
    path: &'static [&'static str],
    field: PhantomData<T>,
}

impl<T> Decoder<T> {
    /// The result for a JSON value and its conversion, which counts only at the end of the path.
    fn finish<E: Error>(self, found: Unexpected<'_>, converted: Option<T>) -> Result<Option<T>, E> {
        match converted {
            Some(value) if self.path.is_empty() => Ok(Some(value)),
            _ => self.mode.misfit(found).map(|()| None),
        }
    }
}

impl<'de, T: Field> DeserializeSeed<'de> for Decoder<T> {
    type Value = Option<T>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Option<T>, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, T: Field> Visitor<'de> for Decoder<T> {
    type Value = Option<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<Option<T>, E> {
        Ok(None)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Option<T>, E> {
        self.finish(Unexpected::Float(value), Number::from_f64(value).and_then(T::from_number))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Option<T>, E> {
        self.finish(Unexpected::Bool(value), T::from_bool(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Option<T>, E> {
        self.finish(Unexpected::Signed(value), T::from_number(value.into()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Option<T>, E> {
        self.finish(Unexpected::Unsigned(value), T::from_number(value.into()))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Option<T>, E> {
        self.finish(Unexpected::Str(value), T::from_text(value))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<Option<T>, A::Error> {
        let converted = T::from_list(list, self.mode)?;
        self.finish(Unexpected::Seq, converted)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Option<T>, A::Error> {
        let Some((first, rest)) = self.path.split_first() else {
            let converted = T::from_map(map, self.mode)?;
            return self.finish(Unexpected::Map, converted);
        };
        let mut found = None;
        while let Some(Key(key)) = map.next_key()? {
            if key == *first {
                found = map.next_value_seed(self.mode.at(rest))?;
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
pub struct Key<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// Decodes the view of an object.
pub fn object<T: Field + Default>(object: &Object) -> T {
    let view: Result<T, _> = Mode::Lenient.decode(&mut serde_json::Deserializer::from_slice(object.body()));
    // The JSON was parsed when the object was created, so only a defect can cause an error.
    let view =
        view.inspect_err(|error| tracing::error!(object = object.meta().key(), %error, "invalid JSON"));
    view.unwrap_or_default()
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

            fn from_number(number: Number) -> Option<Self> {
                T::from_number(number).map($wrap)
            }

            fn from_list<'de, A: SeqAccess<'de>>(list: A, mode: Mode) -> Result<Option<Self>, A::Error> {
                Ok(T::from_list(list, mode)?.map($wrap))
            }

            fn from_map<'de, A: MapAccess<'de>>(map: A, mode: Mode) -> Result<Option<Self>, A::Error> {
                Ok(T::from_map(map, mode)?.map($wrap))
            }
        }
    };
}

wrapper!(Option<T>, Some);
wrapper!(Box<T>, Box::new);

/// The elements of a list that are of the right type and pass a filter.
pub(crate) fn elements<'de, T: Field, A: SeqAccess<'de>>(
    mut list: A,
    mode: Mode,
    is_kept: fn(&T) -> bool,
) -> Result<Box<[T]>, A::Error> {
    let mut all = Vec::new();
    while let Some(element) = list.next_element_seed(mode.at::<T>(&[]))? {
        if element.is_none() {
            // In a list, `null` does not fit either.
            mode.misfit::<A::Error>(Unexpected::Unit)?;
        }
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
    fn from_list<'de, A: SeqAccess<'de>>(list: A, mode: Mode) -> Result<Option<Self>, A::Error> {
        elements(list, mode, |_| true).map(Some)
    }
}

impl Field for bool {
    fn from_bool(value: bool) -> Option<Self> {
        Some(value)
    }
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Field for $type {
            fn from_integer(value: i64) -> Option<Self> {
                value.try_into().ok()
            }
        }
    )*};
}

integers!(i64, i32, u64, u32, u16);

impl Field for IpAddr {
    fn from_text(text: &str) -> Option<Self> {
        text.parse().ok()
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
    fn from_map<'de, A: MapAccess<'de>>(map: A, _: Mode) -> Result<Option<Self>, A::Error> {
        Value::deserialize(MapAccessDeserializer::new(map)).map(Some)
    }
}

/// A JSON object of which only the presence matters. It takes no memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Present;

impl Field for Present {
    fn from_map<'de, A: MapAccess<'de>>(map: A, _: Mode) -> Result<Option<Self>, A::Error> {
        IgnoredAny.visit_map(map).map(|_| Some(Present))
    }
}
