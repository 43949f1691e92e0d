//! Triggers of watchers: a watcher whose selector requires one value of a field is only woken by changes of objects with that value.
//!
//! There may be thousands of such watchers, each of the objects of one node or of a single object. They are grouped by field and value, so
//! a change costs nothing for the other groups. They also list what they watch, so a field that several of them select by gets an index of
//! the objects.

use super::change::Change;
use skep_object::Object;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use tokio::sync::watch;

/// From this number of different values on, the objects are indexed by a field. A single watcher is not worth the memory.
const INDEXED_FROM: usize = 8;

/// A field whose value selects objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Property {
    /// The name.
    Name,
    /// The selectable field with this index.
    Field(usize),
    /// Namespace and name.
    Key,
    /// The namespace.
    Namespace,
}

impl Property {
    fn of(self, object: &Object) -> Cow<'_, str> {
        match self {
            Property::Name => Cow::Borrowed(&object.meta().name),
            Property::Field(index) => Cow::Borrowed(object.field(index)),
            Property::Key => Cow::Owned(object.meta().key()),
            Property::Namespace => Cow::Borrowed(&object.meta().namespace),
        }
    }

    /// The value after a change, and the value before if that differs.
    fn values(self, change: &Change) -> [Option<Cow<'_, str>>; 2] {
        let new = self.of(&change.object);
        let old = change.previous.as_deref().map(|old| self.of(old)).filter(|old| *old != new);
        [Some(new), old]
    }
}

/// A short hash of a value.
fn digest(value: &str) -> u32 {
    let mut hasher = DefaultHasher::new();
    hasher.write(value.as_bytes());
    hasher.finish() as u32
}

fn digests(values: &[Option<Cow<'_, str>>; 2]) -> [u32; 2] {
    values.each_ref().map(|value| value.as_deref().map_or(0, digest))
}

/// The value that an object must have to be selected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Trigger {
    /// The field.
    pub(crate) property: Property,
    /// Its value.
    pub(crate) value: Box<str>,
}

impl Trigger {
    /// The narrowest trigger for a watch of one namespace (empty: of all) whose selector has this one.
    pub(crate) fn within(selected: Option<Trigger>, namespace: &str) -> Option<Trigger> {
        match selected {
            selected if namespace.is_empty() => selected,
            None => Some(Trigger { property: Property::Namespace, value: namespace.into() }),
            Some(Trigger { property: Property::Name, value }) => {
                Some(Trigger { property: Property::Key, value: super::local_key(namespace, &value).into() })
            }
            selected => selected,
        }
    }
}

/// All objects of a resource by local key.
pub(super) type Objects = BTreeMap<Box<str>, Arc<Object>>;

/// Wakes the watchers of a group.
pub(super) type Wake = Arc<watch::Sender<()>>;

/// The watchers with the same trigger.
struct Group {
    /// Numbers of the changes that concern them; those before the oldest kept change have been dropped.
    changes: VecDeque<u64>,
    /// `changes` has all numbers from this one on.
    complete_from: u64,
    watchers: usize,
    wake: Wake,
}

impl Group {
    fn add(&mut self, number: u64, oldest: u64) {
        while let Some(first) = self.changes.front().copied().filter(|first| *first < oldest) {
            self.changes.pop_front();
            self.complete_from = first + 1;
        }
        self.changes.push_back(number);
    }
}

/// The local keys of the objects with each value of a field.
struct KeysByValue(HashMap<Box<str>, BTreeSet<Box<str>>>);

impl KeysByValue {
    fn new(property: Property, objects: &Objects) -> Self {
        let mut keys = KeysByValue(HashMap::new());
        objects.iter().for_each(|(key, object)| keys.insert(&property.of(object), key.clone()));
        keys
    }

    fn insert(&mut self, value: &str, key: Box<str>) {
        if let Some(keys) = self.0.get_mut(value) {
            keys.insert(key);
        } else {
            self.0.insert(value.into(), BTreeSet::from([key]));
        }
    }

    fn apply(&mut self, property: Property, change: &Change) {
        let new = (!change.deleted).then(|| property.of(&change.object));
        let old = change.previous.as_deref().map(|old| property.of(old));
        if new == old {
            return;
        }
        let key: Box<str> = change.object.meta().key().into();
        if let Some(old) = old
            && let Some(keys) = self.0.get_mut(&*old)
        {
            keys.remove(&key);
            if keys.is_empty() {
                self.0.remove(&*old);
            }
        }
        if let Some(new) = new {
            self.insert(&new, key);
        }
    }
}

/// What is known about one field.
#[derive(Default)]
struct Values {
    groups: HashMap<Box<str>, Group>,
    /// None while few watchers select by the field.
    keys: Option<KeysByValue>,
    /// Digests of the values of the latest changes. After a restart, thousands of watchers search the same changes for their own, and
    /// these are much faster to read than the objects.
    digests: VecDeque<[u32; 2]>,
}

/// All watchers of a resource that have a trigger.
#[derive(Default)]
pub(super) struct Groups(BTreeMap<Property, Values>);

impl Groups {
    /// Adds a change to the groups that it concerns; returns what wakes their watchers. `oldest` is the number of the oldest kept change.
    pub(super) fn add(&mut self, number: u64, oldest: u64, change: &Change) -> Vec<Wake> {
        let mut wakes = Vec::new();
        for (property, Values { groups, keys, digests: latest }) in &mut self.0 {
            if let Some(keys) = keys {
                keys.apply(*property, change);
            }
            let values = property.values(change);
            latest.drain(..latest.len().saturating_sub((number - oldest) as usize));
            latest.push_back(digests(&values));
            for value in values.iter().flatten() {
                if let Some(group) = groups.get_mut(&**value) {
                    group.add(number, oldest);
                    wakes.push(group.wake.clone());
                }
            }
        }
        wakes
    }

    /// Adds a watcher of the changes from number `next` on. `kept` are the kept changes, the oldest of which has the number `oldest` and
    /// is not later than `next`; `objects` are all objects.
    pub(super) fn join(
        &mut self,
        trigger: &Trigger,
        next: u64,
        (oldest, kept): (u64, &VecDeque<Arc<Change>>),
        objects: &Objects,
    ) -> watch::Receiver<()> {
        let Values { groups, keys, digests: latest } = self.0.entry(trigger.property).or_default();
        let group = groups.entry(trigger.value.clone()).or_insert_with(|| Group {
            changes: VecDeque::new(),
            complete_from: oldest + kept.len() as u64,
            watchers: 0,
            wake: Arc::new(watch::channel(()).0),
        });
        let unread = kept.range((next - oldest) as usize..).rev();
        for change in unread.clone().skip(latest.len()) {
            latest.push_front(digests(&trigger.property.values(change)));
        }
        let concerns = |change: &Change| {
            trigger.property.values(change).iter().flatten().any(|value| **value == *trigger.value)
        };
        let (wanted, numbers) = (digest(&trigger.value), (next..oldest + kept.len() as u64).rev());
        for ((number, change), found) in numbers.zip(unread).zip(latest.iter().rev()) {
            if number < group.complete_from && found.contains(&wanted) && concerns(change) {
                group.changes.push_front(number);
            }
        }
        group.complete_from = group.complete_from.min(next);
        group.watchers += 1;
        let wake = group.wake.subscribe();
        // The other properties are parts of the key.
        if keys.is_none() && groups.len() >= INDEXED_FROM && matches!(trigger.property, Property::Field(_)) {
            *keys = Some(KeysByValue::new(trigger.property, objects));
        }
        wake
    }

    /// Removes a watcher.
    pub(super) fn leave(&mut self, trigger: &Trigger) {
        let Some(Values { groups, .. }) = self.0.get_mut(&trigger.property) else { return };
        if let Some(group) = groups.get_mut(&trigger.value) {
            group.watchers -= 1;
            if group.watchers == 0 {
                groups.remove(&trigger.value);
            }
        }
        if groups.is_empty() {
            self.0.remove(&trigger.property);
        }
    }

    /// The numbers of the changes from `next` on that concern a trigger; none if one of them has been dropped.
    pub(super) fn since(
        &self,
        trigger: &Trigger,
        next: u64,
        oldest: u64,
    ) -> Option<impl Iterator<Item = u64>> {
        let group = self.0.get(&trigger.property)?.groups.get(&trigger.value)?;
        let at = group.changes.partition_point(|number| *number < next);
        let is_complete =
            next >= group.complete_from && group.changes.get(at).is_none_or(|number| *number >= oldest);
        is_complete.then(|| group.changes.range(at..).copied())
    }

    /// The local keys of the objects that a trigger selects, in order; none if they are not indexed.
    pub(super) fn keys(&self, trigger: &Trigger) -> Option<impl Iterator<Item = &str>> {
        let keys = self.0.get(&trigger.property)?.keys.as_ref()?;
        Some(keys.0.get(&trigger.value).into_iter().flatten().map(|key| &**key))
    }

    /// Forgets all changes and objects, since they are loaded again and the next change has the number `next`; returns what wakes all
    /// watchers.
    pub(super) fn reset(&mut self, next: u64) -> Vec<Wake> {
        for Values { groups, keys, digests } in self.0.values_mut() {
            *keys = None;
            digests.clear();
            for group in groups.values_mut() {
                group.changes.clear();
                group.complete_from = next;
            }
        }
        self.wakes()
    }

    /// What wakes all watchers.
    pub(super) fn wakes(&self) -> Vec<Wake> {
        self.0.values().flat_map(|values| values.groups.values()).map(|group| group.wake.clone()).collect()
    }
}
