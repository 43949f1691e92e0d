//! Public keys in the annotations of Node objects, and when a node publishes or replaces its key. Pure: callers pass the time.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

/// The annotation with the public key.
pub const PUBLIC: &str = "network.skep.dev/wireguard-key";
/// The annotation with the time at which the key was published.
pub const CREATED: &str = "network.skep.dev/wireguard-key-created";
/// The annotation by which a node says that it encrypts connections of pods to its own addresses, too.
pub const SCOPE: &str = "network.skep.dev/wireguard-scope";
/// Its value.
const NODES: &str = "nodes";
/// The annotation, of any value, by which an administrator asks for a new key. The agent removes it.
pub const REQUEST: &str = "network.skep.dev/wireguard-rotate";

/// Shortest lifetime of a key. Up to [`SPREAD`] is added, so that nodes that were installed together rotate at different times.
const LIFETIME: SignedDuration = SignedDuration::from_hours(23 * 24);
const SPREAD: SignedDuration = SignedDuration::from_hours(7 * 24);

/// A public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(pub [u8; 32]);

impl Key {
    /// The key of a Node object; `None` if it has no valid one.
    pub fn of(node: &Value) -> Option<Self> {
        STANDARD.decode(annotation(node, PUBLIC)?).ok()?.try_into().ok().map(Self)
    }

    fn lifetime(self) -> SignedDuration {
        LIFETIME + SPREAD / i32::from(u16::MAX) * i32::from(u16::from_be_bytes([self.0[0], self.0[1]]))
    }
}

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&STANDARD.encode(self.0))
    }
}

fn annotation<'a>(node: &'a Value, name: &str) -> Option<&'a str> {
    node["metadata"]["annotations"][name].as_str()
}

/// When the key of a Node object was published.
fn created(node: &Value) -> Option<Timestamp> {
    annotation(node, CREATED)?.parse().ok()
}

/// Whether a Node object asks for a new key.
pub fn is_requested(node: &Value) -> bool {
    annotation(node, REQUEST).is_some()
}

/// Whether a node has a key, but would answer in plain text on its own addresses, as version 0.4.0 does.
pub fn encrypts_only_pods(node: &Value) -> bool {
    Key::of(node).is_some() && annotation(node, SCOPE) != Some(NODES)
}

/// What a node has to do about its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Publish the key that the kernel has.
    Publish(Key),
    /// Replace the key, and publish the new one.
    Rotate,
    /// Remove the published key.
    Withdraw,
}

/// The next step of a node whose kernel has the key `own`, or none without encryption.
///
/// A node whose agent does not run cannot learn a new key. So a regular rotation waits while `is_any_node_down`, for one more lifetime at
/// most.
pub fn step(
    node: &Value,
    own: Option<Key>,
    now: Timestamp,
    is_any_node_down: impl FnOnce() -> bool,
) -> Option<Step> {
    let Some(own) = own else { return annotation(node, PUBLIC).map(|_| Step::Withdraw) };
    if Key::of(node) != Some(own) || encrypts_only_pods(node) {
        return Some(Step::Publish(own));
    }
    // A time in the future is that of a wrong clock.
    let age = created(node).map_or(SignedDuration::MAX, |created| now.duration_since(created).abs());
    let is_due = age >= own.lifetime() * 2 || age >= own.lifetime() && !is_any_node_down();
    (is_due || is_requested(node)).then_some(Step::Rotate)
}

/// The merge patch of a Node object that publishes a new key, or removes the present one.
pub fn patch(key: Option<Key>, now: Timestamp) -> Value {
    let (public, created) = key.map(|key| (key.to_string(), format!("{now:.0}"))).unzip();
    json!({"metadata": {"annotations": {PUBLIC: public, CREATED: created, SCOPE: key.map(|_| NODES), REQUEST: null}}})
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Key = Key([7; 32]);

    fn day(number: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + number * 86_400).unwrap()
    }

    #[test]
    fn node_object_follows_the_key_of_the_kernel() {
        let (empty, published) = (json!({}), patch(Some(OWN), day(0)));
        let mut upgraded = published.clone();
        upgraded["metadata"]["annotations"][SCOPE] = Value::Null;
        let next = |node, own| step(node, own, day(1), || false);
        assert_eq!(next(&empty, None), None);
        assert_eq!(next(&empty, Some(OWN)), Some(Step::Publish(OWN)));
        assert_eq!(next(&published, Some(OWN)), None);
        assert_eq!(next(&published, Some(Key([8; 32]))), Some(Step::Publish(Key([8; 32]))));
        assert_eq!(next(&published, None), Some(Step::Withdraw));
        assert_eq!(next(&upgraded, Some(OWN)), Some(Step::Publish(OWN)));
        assert_eq!(next(&patch(None, day(0)), None), None);
    }

    #[test]
    fn invalid_keys_are_no_keys() {
        for text in ["", "?", "AAAA", &STANDARD.encode([7; 33])] {
            assert_eq!(Key::of(&json!({"metadata": {"annotations": {PUBLIC: text}}})), None, "{text}");
        }
    }

    #[test]
    fn keys_are_rotated_by_age_and_on_request() {
        let rotates = |node: &Value, at, is_down| step(node, Key::of(node), day(at), || is_down).is_some();
        let [early, late] = [0, 255].map(|byte| patch(Some(Key([byte; 32])), day(0)));
        assert_eq!([22, 23].map(|at| rotates(&early, at, false)), [false, true]);
        assert_eq!([29, 30].map(|at| rotates(&late, at, false)), [false, true]);
        assert_eq!([59, 60].map(|at| rotates(&late, at, true)), [false, true], "while a node is down");
        assert!(rotates(&late, -400, false), "published with a wrong clock");
        for (name, value) in [(REQUEST, ""), (CREATED, "yesterday")] {
            let mut node = late.clone();
            node["metadata"]["annotations"][name] = value.into();
            assert_eq!(step(&node, Key::of(&node), day(0), || true), Some(Step::Rotate), "{name}");
        }
    }
}
