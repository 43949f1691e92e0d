//! The macros that declare views.

/// Implements [`Field`](crate::decode::Field) for a struct, from the key of each field or a path of keys.
#[macro_export]
macro_rules! fields {
    ($name:ty { $($field:ident = $key:literal $(/ $deeper:literal)*,)* }) => {
        impl $crate::decode::Field for $name {
            #[deny(unreachable_patterns, reason = "two paths must not begin with the same key")]
            fn from_map<'de, A: $crate::decode::serde::de::MapAccess<'de>>(
                mut map: A,
                mode: $crate::decode::Mode,
            ) -> ::core::result::Result<Option<Self>, A::Error> {
                let mut view = Self::default();
                while let Some($crate::decode::Key(key)) = map.next_key()? {
                    match &*key {
                        $($key => {
                            let seed = mode.at(&[$($deeper),*]);
                            view.$field = map.next_value_seed(seed)?.unwrap_or_default();
                        })*
                        _ => _ = map.next_value::<$crate::decode::serde::de::IgnoredAny>()?,
                    }
                }
                Ok(Some(view))
            }
        }
    };
}

/// Declares structs, each field with its path in the JSON. A struct marked `: View` stands for a whole object.
///
/// Two paths of a struct must not begin with the same key:
///
/// ```compile_fail
/// skep_views::views! {
///     struct Lease {
///         holder: String = "spec" / "holderIdentity",
///         seconds: i64 = "spec" / "leaseDurationSeconds",
///     }
/// }
/// ```
#[macro_export]
macro_rules! views {
    ($(
        $(#[$doc:meta])*
        $visibility:vis struct $name:ident $(: $view:ident)? {
            $($(#[$field_doc:meta])* $field:ident: $type:ty = $key:literal $(/ $deeper:literal)*,)*
        }
    )*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, Eq)]
        $visibility struct $name {$(
            #[doc = concat!("`", $key, $(".", $deeper,)* "`.")]
            $(#[$field_doc])*
            $visibility $field: $type,
        )*}

        $crate::fields!($name { $($field = $key $(/ $deeper)*,)* });

        $(impl $crate::$view for $name {
            fn decode(object: &$crate::decode::skep_object::Object) -> Self {
                $crate::decode::object(object)
            }
        }

        impl<'de> $crate::decode::serde::Deserialize<'de> for $name {
            fn deserialize<D: $crate::decode::serde::Deserializer<'de>>(json: D) -> ::core::result::Result<Self, D::Error> {
                $crate::decode::Mode::Strict.decode(json)
            }
        })?
    )*};
}

/// Declares an enum for a string field. Its variants are named like the strings.
#[macro_export]
macro_rules! strings {
    ($(#[$doc:meta])* $visibility:vis enum $name:ident { $($variant:ident),* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        $visibility enum $name {
            $(#[doc = concat!("`", stringify!($variant), "`.")] $variant,)*
            /// Missing, or another string.
            #[default]
            Other,
        }

        impl $name {
            /// The string in the JSON; empty for `Other`.
            $visibility fn as_str(self) -> &'static str {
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
