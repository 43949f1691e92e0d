//! The size of a volume, and how long its data outlives its claim; pure functions.

use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value};
use skep_object::duration::parse_signed;
use skep_object::json::{annotation, list, text};
use skep_object::local_volumes::{ENFORCE_SIZE, KEPT_UNTIL, OVERCOMMIT, TERMS, Terms};
use skep_object::validation::resources::quantity;

/// The parameter of a StorageClass with the time for which the data of a deleted claim is kept.
const KEEP: &str = "keepDeletedFor";
/// The annotation of a PersistentVolume with that time, unless it is [`DEFAULT_KEEP`].
const KEPT_FOR: &str = "skep.dev/keep-deleted-for";
const DEFAULT_KEEP: SignedDuration = SignedDuration::from_hours(24);
const REQUEST: &str = "/spec/resources/requests/storage";
const CAPACITY: &str = "/spec/capacity/storage";

fn parameter<'a>(class: &'a Value, name: &str) -> Option<&'a str> {
    class.get("parameters")?.get(name)?.as_str()
}

/// Whether a class allows claims for which a node has no room.
pub(super) fn overcommits(class: &Value) -> bool {
    parameter(class, OVERCOMMIT) == Some("true")
}

/// What is wrong with the parameters of a class.
pub(super) fn wrong_parameter(class: &Value) -> Option<String> {
    let is_wrong = |name: &&str| parameter(class, name).is_some_and(|value| value.parse::<bool>().is_err());
    let switch = [OVERCOMMIT, ENFORCE_SIZE].into_iter().find(is_wrong);
    let time = parameter(class, KEEP).is_some_and(|value| parse_signed(value).is_err());
    let (name, right) =
        switch.zip(Some(r#""true" or "false""#)).or(time.then_some((KEEP, "a time such as 24h")))?;
    Some(format!(
        "the parameter {name} must be {right}: recreate the StorageClass {:?} with such a value",
        text(class, "/metadata/name")
    ))
}

fn bytes(object: &Value, pointer: &str) -> u64 {
    quantity(object.pointer(pointer)).and_then(|size| size.value().try_into().ok()).unwrap_or(0)
}

/// `namespace/name` of the metadata of a claim, or of a reference to it.
fn claim_name(meta: &Value) -> String {
    format!("{}/{}", text(meta, "/namespace"), text(meta, "/name"))
}

/// The terms of a new volume.
pub(super) fn of_claim(claim: &Value, class: &Value) -> Terms {
    Terms {
        claim: claim_name(&claim["metadata"]),
        size: bytes(claim, REQUEST),
        is_limited: parameter(class, ENFORCE_SIZE) != Some("false"),
        is_promised: !overcommits(class),
        is_released: false,
    }
}

/// The annotations of a new volume. The data of an ephemeral volume ends with its pod.
pub(super) fn annotations(claim: &Value, class: &Value) -> Map<String, Value> {
    let is_ephemeral = list(claim, "/metadata/ownerReferences")
        .iter()
        .any(|owner| owner["kind"] == "Pod" && owner["controller"] == true);
    let keep = if is_ephemeral { Some("0s") } else { parameter(class, KEEP) };
    let all = [(TERMS, of_claim(claim, class).render())]
        .into_iter()
        .chain(keep.map(|keep| (KEPT_FOR, keep.into())));
    all.map(|(name, value)| (name.to_owned(), value.into())).collect()
}

/// The terms that a volume has. One that was made without any has no limit.
pub(super) fn present(volume: &Value) -> Terms {
    Terms::read(volume).unwrap_or_else(|| Terms {
        claim: claim_name(&volume["spec"]["claimRef"]),
        size: bytes(volume, CAPACITY),
        is_promised: true,
        ..Terms::default()
    })
}

/// The terms that a volume should have. `claim` is the one that it is bound to.
pub(super) fn wanted(volume: &Value, claim: Option<&Value>, is_released: bool) -> Terms {
    let size = bytes(volume, CAPACITY).max(claim.map_or(0, |claim| bytes(claim, REQUEST)));
    Terms { claim: claim_name(&volume["spec"]["claimRef"]), size, is_released, ..present(volume) }
}

/// The volume after its node has accepted these terms.
pub(super) fn apply(volume: &mut Value, terms: &Terms) {
    volume["metadata"]["annotations"][TERMS] = terms.render().into();
    if terms.size > bytes(volume, CAPACITY) {
        volume["spec"]["capacity"]["storage"] = super::model::size_text(terms.size).into();
    }
}

/// The capacity of a volume, if its claim shows a smaller one.
pub(super) fn unreported<'a>(volume: &'a Value, claim: &Value) -> Option<&'a Value> {
    let is_behind = (1..bytes(volume, CAPACITY)).contains(&bytes(claim, "/status/capacity/storage"));
    volume.pointer(CAPACITY).filter(|_| is_behind)
}

/// The time that a volume names for the deletion of its data.
pub(super) fn kept_until(volume: &Value) -> Option<Timestamp> {
    annotation(volume, KEPT_UNTIL)?.parse().ok()
}

/// That time for a volume whose claim is deleted now.
pub(super) fn new_end(volume: &Value, now: Timestamp) -> Timestamp {
    let keep = annotation(volume, KEPT_FOR).and_then(|text| parse_signed(text).ok()).unwrap_or(DEFAULT_KEEP);
    let second = Timestamp::from_second(now.as_second()).unwrap_or(now);
    second.checked_add(keep).unwrap_or(Timestamp::MAX)
}

/// Sets or removes that time.
pub(super) fn set_end(volume: &mut Value, end: Option<Timestamp>) {
    let Some(annotations) = volume["metadata"]["annotations"].as_object_mut() else { return };
    match end {
        Some(end) => annotations.insert(KEPT_UNTIL.to_owned(), end.to_string().into()),
        None => annotations.remove(KEPT_UNTIL),
    };
}
