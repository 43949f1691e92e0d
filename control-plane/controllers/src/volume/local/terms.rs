//! The size of a volume, and how long its data outlives its claim; pure functions.

use crate::objects::annotate;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value};
use skep_object::Quantity;
use skep_object::duration::parse_signed;
use skep_object::json::annotation;
use skep_object::local_volumes::{ENFORCE_SIZE, KEPT_UNTIL, OVERCOMMIT, TERMS, Terms};
use skep_views::{FromTree, Header, PersistentVolumeClaim, StorageClass, VolumeDetails};

/// The parameter of a StorageClass with the time for which the data of a deleted claim is kept.
const KEEP: &str = "keepDeletedFor";
/// The annotation of a PersistentVolume with that time, unless it is [`DEFAULT_KEEP`].
const KEPT_FOR: &str = "skep.dev/keep-deleted-for";
const DEFAULT_KEEP: SignedDuration = SignedDuration::from_hours(24);

/// Whether a class allows claims for which a node has no room.
pub(super) fn overcommits(class: &StorageClass) -> bool {
    class.parameters.get(OVERCOMMIT) == Some("true")
}

/// What is wrong with the parameters of a class.
pub(super) fn wrong_parameter(class: &StorageClass) -> Option<String> {
    let is_wrong =
        |name: &&str| class.parameters.get(name).is_some_and(|value| value.parse::<bool>().is_err());
    let switch = [OVERCOMMIT, ENFORCE_SIZE].into_iter().find(is_wrong);
    let time = class.parameters.get(KEEP).is_some_and(|value| parse_signed(value).is_err());
    let (name, right) =
        switch.zip(Some(r#""true" or "false""#)).or(time.then_some((KEEP, "a time such as 24h")))?;
    Some(format!(
        "the parameter {name} must be {right}: recreate the StorageClass {:?} with such a value",
        class.name
    ))
}

fn bytes(size: Option<Quantity>) -> u64 {
    size.and_then(|size| size.value().try_into().ok()).unwrap_or(0)
}

fn requested(claim: &Value) -> u64 {
    bytes(PersistentVolumeClaim::from_tree(claim).spec.requested)
}

fn capacity(volume: &Value) -> u64 {
    bytes(Quantity::parse(&VolumeDetails::from_tree(volume).spec.capacity).ok())
}

/// `namespace/name` of the claim of a volume.
fn claim_name(volume: &Value) -> String {
    let claim = VolumeDetails::from_tree(volume).spec.claim.unwrap_or_default();
    format!("{}/{}", claim.namespace, claim.name)
}

/// The terms of a new volume.
pub(super) fn of_claim(claim: &Value, class: &StorageClass) -> Terms {
    let metadata = Header::from_tree(claim).metadata;
    Terms {
        claim: format!("{}/{}", metadata.namespace, metadata.name),
        size: requested(claim),
        is_limited: class.parameters.get(ENFORCE_SIZE) != Some("false"),
        is_promised: !overcommits(class),
        is_released: false,
    }
}

/// The annotations of a new volume. The data of an ephemeral volume ends with its pod.
pub(super) fn annotations(claim: &Value, class: &StorageClass) -> Map<String, Value> {
    let owners = Header::from_tree(claim).metadata.owner_references;
    let is_ephemeral = owners.iter().any(|owner| owner.kind == "Pod" && owner.controller);
    let keep = if is_ephemeral { Some("0s") } else { class.parameters.get(KEEP) };
    let all = [(TERMS, of_claim(claim, class).render())]
        .into_iter()
        .chain(keep.map(|keep| (KEPT_FOR, keep.into())));
    all.map(|(name, value)| (name.to_owned(), value.into())).collect()
}

/// The terms that a volume has. One that was made without any has no limit.
pub(super) fn present(volume: &Value) -> Terms {
    Terms::read(volume).unwrap_or_else(|| Terms {
        claim: claim_name(volume),
        size: capacity(volume),
        is_promised: true,
        ..Terms::default()
    })
}

/// The terms that a volume should have. `claim` is the one that it is bound to.
pub(super) fn wanted(volume: &Value, claim: Option<&Value>, is_released: bool) -> Terms {
    let size = capacity(volume).max(claim.map_or(0, requested));
    Terms { claim: claim_name(volume), size, is_released, ..present(volume) }
}

/// The volume after its node has accepted these terms.
pub(super) fn apply(volume: &mut Value, terms: &Terms) {
    annotate(volume, TERMS, terms.render());
    if terms.size > capacity(volume) {
        volume["spec"]["capacity"]["storage"] = super::model::size_text(terms.size).into();
    }
}

/// The capacity of a volume, if its claim shows a smaller one.
pub(super) fn unreported<'a>(volume: &'a Value, claim: &Value) -> Option<&'a Value> {
    let shown = bytes(PersistentVolumeClaim::from_tree(claim).status.capacity);
    let is_behind = (1..capacity(volume)).contains(&shown);
    volume.pointer("/spec/capacity/storage").filter(|_| is_behind)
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
