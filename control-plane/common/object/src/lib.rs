//! Kubernetes objects, and the rules about them that the server and its clients share. Pure: no I/O, clock or async runtime.
//!
//! [`Object`] is an immutable version of an object. [`Status`] is the response to a failed request, and [`FieldError`] one of its causes.

pub mod budget;
pub mod certificates;
pub mod classes;
pub mod conditions;
pub mod declared_features;
pub mod decode;
pub mod device_claims;
pub mod disruption;
pub mod domain;
pub mod duration;
pub mod field;
pub mod go;
pub mod group;
pub mod indexes;
pub mod json;
pub mod json_text;
pub mod load_balancer;
pub mod local_moves;
pub mod local_volumes;
pub mod meta;
pub mod names;
pub mod node_addresses;
pub mod object;
pub mod pod;
pub mod projection;
pub mod quantity;
pub mod quota;
pub mod schedule;
pub mod scheduling;
pub mod selector;
pub mod status;
pub mod taint;
pub mod target;
pub mod time;
pub mod token_secret;
pub mod validation;
pub mod version;
pub mod volume;
pub mod well_known;
pub mod yaml;

pub use decode::decode;
pub use field::{FieldError, Path, StatusCause};
pub use group::{GroupResource, GroupVersion, GroupVersionKind};
pub use meta::Meta;
pub use object::{Object, ObjectError};
pub use quantity::Quantity;
pub use selector::{FieldSelector, LabelSelector, SelectorError};
pub use status::{Reason, Status};
pub use target::{Collection, Target};
