//! Decides which provider encrypts a data key, and which data key encrypts the values of a resource. Pure.

use super::configuration::Group;
use super::keyfile::Record;
use super::provider::{Provider, ProviderId};

/// The providers that encrypt new values, each once.
pub(super) fn writers(groups: &[Group]) -> Vec<&Provider> {
    let mut writers: Vec<&Provider> = Vec::new();
    for writer in groups.iter().filter_map(Group::writer) {
        if !writers.contains(&writer) {
            writers.push(writer);
        }
    }
    writers
}

/// The provider with this id, if the configuration has it. The key file can always be read.
pub(super) fn find<'a>(id: &ProviderId, groups: &'a [Group]) -> Option<&'a Provider> {
    let mut all = groups.iter().flat_map(|group| &group.providers);
    let found = all.find(|provider| provider.id() == *id);
    found.or(id.is_key_file().then_some(&Provider::KeyFile))
}

/// The provider that is to encrypt a data key of `id` from now on; none if that one keeps it. So a provider that is no longer the first
/// one can be removed from the configuration once the server has read it.
pub(super) fn successor<'a>(id: &ProviderId, groups: &'a [Group]) -> Option<&'a Provider> {
    if groups.iter().filter_map(Group::writer).any(|writer| writer.id() == *id) {
        return None;
    }
    let lists = |group: &Group| group.providers.iter().any(|provider| provider.id() == *id);
    let listed = groups.iter().any(lists);
    groups.iter().filter(|group| !listed || lists(group)).find_map(Group::writer)
}

/// The newest data key of a provider.
pub(super) fn newest<'a>(writer: &Provider, records: &'a [Record]) -> Option<&'a Record> {
    records.iter().rev().find(|record| record.provider == writer.id())
}

#[cfg(test)]
mod tests {
    use super::super::configuration::default_groups;
    use super::*;

    fn secret(name: &str) -> Provider {
        Provider::Secret { kind: "aesgcm", name: name.to_owned(), secret: name.as_bytes().to_vec() }
    }

    fn group(providers: &[Provider]) -> Group {
        Group { prefixes: Vec::new(), providers: providers.to_vec() }
    }

    #[test]
    fn data_keys_move_to_the_first_provider() {
        let (a, b, c) = (secret("a"), secret("b"), secret("c"));
        let groups = [group(&[a.clone(), b.clone()]), group(&[Provider::Identity, c.clone()])];
        for (id, wanted) in [
            (a.id(), None),
            (b.id(), Some(&a)),
            // Its group has no other provider that encrypts.
            (c.id(), None),
            (Provider::KeyFile.id(), Some(&a)),
            (secret("d").id(), Some(&a)),
        ] {
            assert_eq!(successor(&id, &groups), wanted, "{id}");
        }
        assert_eq!(writers(&groups), [&a]);
        assert_eq!(successor(&Provider::KeyFile.id(), &default_groups()), None);
    }

    #[test]
    fn a_secret_that_was_exchanged_is_another_provider() {
        let groups = [group(&[secret("a")])];
        let exchanged = Provider::Secret { kind: "aesgcm", name: "a".to_owned(), secret: vec![1; 16] };
        assert_eq!(find(&secret("a").id(), &groups), Some(&secret("a")));
        assert_eq!(find(&exchanged.id(), &groups), None);
        assert_eq!(find(&Provider::KeyFile.id(), &groups), Some(&Provider::KeyFile));
    }
}
