//! Parsers of the fields that several kinds have.

use serde_json::Value;
use skep_base::cidr::{self, IpNet};
use skep_object::validation::{At, Errors, selector};
use skep_object::{FieldError, LabelSelector, Object};
use std::sync::Arc;

/// The most entries of a list.
const MOST: usize = 256;
/// The most communities of a pool or a peer. Those of both fit into one BGP message.
const MOST_COMMUNITIES: usize = 32;

/// A BGP community.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Community {
    /// `65000:100` (RFC 1997), with the first number in the upper half.
    Standard(u32),
    /// `4200000000:1:100` (RFC 8092).
    Large([u32; 3]),
}

fn community(text: &str) -> Result<Community, String> {
    let numbers: Option<Vec<u32>> = text.splitn(4, ':').map(|part| part.parse().ok()).collect();
    match (text, numbers.as_deref()) {
        ("no-export", _) => Ok(Community::Standard(0xffff_ff01)),
        ("no-advertise", _) => Ok(Community::Standard(0xffff_ff02)),
        (_, Some(&[high @ ..=0xffff, low @ ..=0xffff])) => Ok(Community::Standard(high << 16 | low)),
        (_, Some(&[a, b, c])) => Ok(Community::Large([a, b, c])),
        _ => Err("must be two numbers up to 65535 such as 65000:100, three numbers (a large community), \
                  no-export or no-advertise"
            .into()),
    }
}

pub(crate) fn communities(errors: &mut Errors, spec: &At<'_, '_>) -> Vec<Community> {
    list_within(errors, &spec.get("communities"), MOST_COMMUNITIES, community)
}

/// Parses a CIDR without host bits.
pub fn network(text: &str) -> Result<IpNet, String> {
    let net = cidr::parse(text).ok_or("must be a CIDR such as 192.168.1.240/28")?;
    match net == net.trunc() {
        true => Ok(net),
        false => Err(format!("must begin with the first address of its CIDR, which is {}", net.trunc())),
    }
}

/// Parses the strings of a list, and records an error for each invalid one.
pub(crate) fn list<T>(errors: &mut Errors, at: &At<'_, '_>, parse: fn(&str) -> Result<T, String>) -> Vec<T> {
    list_within(errors, at, MOST, parse)
}

fn list_within<T>(
    errors: &mut Errors,
    at: &At<'_, '_>,
    most: usize,
    parse: fn(&str) -> Result<T, String>,
) -> Vec<T> {
    if at.len() > most {
        errors.push(FieldError::too_many(at.path(), at.len(), most));
        return Vec::new();
    }
    at.items().filter_map(|item| parse(item.text()).map_err(|why| errors.invalid(&item, why)).ok()).collect()
}

/// Parses a label selector. Without one, everything is selected.
pub(crate) fn label_selector(errors: &mut Errors, at: &At<'_, '_>) -> LabelSelector {
    selector::validate(errors, at);
    LabelSelector::from_structure(at.value()).unwrap_or_default()
}

/// The value, unless there are errors.
pub(crate) fn unless<T>(errors: Errors, value: T) -> Result<T, Vec<FieldError>> {
    if errors.is_empty() { Ok(value) } else { Err(errors.done()) }
}

/// Parses a version of an object once, and logs why an invalid one is ignored.
pub(crate) fn cached<T: Send + Sync + 'static>(
    object: &Object,
    kind: &str,
    parse: fn(&Value) -> Result<T, Vec<FieldError>>,
) -> Option<Arc<T>> {
    let parsed = object.derived(|object| {
        let parsed = parse(&object.value());
        for error in parsed.as_ref().err().into_iter().flatten() {
            tracing::warn!(name = &*object.meta().name, %error, "this {kind} is invalid and is ignored");
        }
        parsed.ok().map(Arc::new)
    });
    Option::clone(&parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn communities_have_two_or_three_numbers() {
        assert_eq!(community("65000:100"), Ok(Community::Standard(65000 * 65536 + 100)));
        assert_eq!(community("4200000000:1:2"), Ok(Community::Large([4_200_000_000, 1, 2])));
        assert_eq!(community("no-export"), community("65535:65281"));
        for text in ["", "1", "65536:1", "1:65536", "1:2:3:4", "a:b", "1:2:4294967296"] {
            assert!(community(text).is_err(), "{text}");
        }
    }
}
