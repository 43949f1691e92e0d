//! Custom resources: validation, pruning, defaulting and server-side apply by the schemas of CustomResourceDefinitions.
//!
//! [`Definition`] is a CustomResourceDefinition without its schemas, and [`Structural`] one of these. A served version has a [`LazySchema`],
//! with which the generic code validates, prunes, defaults and applies objects (see [`Normalizer`](crate::schema::Normalizer)), and a
//! [`CustomStrategy`]. `x-kubernetes-validations` are compiled by a [`rules::Compiler`].

mod check_defaults;
mod correlate;
mod defaults;
mod definition;
mod evaluate;
mod formats;
mod jsonpath;
mod lazy;
mod lists;
mod meta;
mod nodes;
mod normalizer;
mod numbers;
mod outline;
mod path;
mod prune;
pub mod rules;
mod strategy;
mod structural;
mod structure;
#[cfg(test)]
mod tests;
mod values;

pub use check_defaults::validate_defaults;
pub use defaults::{apply_defaults, drop_nulls};
pub use definition::{Conversion, Definition, Names, PrinterColumn, Version};
pub use evaluate::{Rules, Verdict};
pub use formats::is_known as is_known_format;
pub use jsonpath::JsonPath;
pub use lazy::{Compilation, LazySchema};
pub use lists::validate_lists;
pub use meta::{Malformed, coerce_embedded, coerce_metadata, validate_embedded};
pub use normalizer::{pruned_defaults, type_name};
pub use outline::Outline;
pub use path::{PathError, ResolvedPath, dotted_path, field_path};
pub use prune::prune;
pub use strategy::CustomStrategy;
pub use structural::{Additional, Kind, Limits, List, MapType, Rule, Structural, Unsupported};
pub use structure::validate_structure;
pub use values::validate_value;

/// Sorting key of API versions, highest first: `v2`, `v1`, `v1beta2`, `v1alpha1`, then other names alphabetically.
pub fn precedence(version: &str) -> (u8, u64, u64, std::cmp::Reverse<String>) {
    let last = (0, 0, 0, std::cmp::Reverse(version.to_owned()));
    let Some(rest) = version.strip_prefix('v') else { return last };
    let number = |text: &str| if text.starts_with('0') { None } else { text.parse::<u64>().ok() };
    let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
    let (major, rest) = rest.split_at(digits);
    let Some(major) = number(major) else { return last };
    let (level, minor) = match rest {
        "" => (3, Some(0)),
        rest => match (rest.strip_prefix("beta"), rest.strip_prefix("alpha")) {
            (Some(minor), _) => (2, number(minor)),
            (_, Some(minor)) => (1, number(minor)),
            _ => return last,
        },
    };
    minor.map_or(last, |minor| (level, major, minor, std::cmp::Reverse(String::new())))
}
