//! The file that tells which member of which cluster a data directory is.

use std::{
    hash::{BuildHasher, Hasher, RandomState},
    io,
    path::Path,
};

use crate::{
    error::StoreError,
    files::{io_error, read_text, replace_file},
    types::MemberId,
};

const NAME: &str = "member";
const VERSION: u32 = 1;
/// The member that founded its cluster. A store without the identity file is a founder and the only member.
pub(crate) const FOUNDER: MemberId = 1;

/// Which member of which cluster a directory is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) id: MemberId,
    /// Number of the cluster; none until its leader has sent the first message to this new member.
    pub(crate) cluster: Option<u64>,
    /// The others have removed this member. It does not come back: its directory must be deleted.
    pub(crate) removed: bool,
}

/// A number that no other member chooses.
pub(crate) fn random() -> u64 {
    // `RandomState` has random keys.
    RandomState::new().build_hasher().finish()
}

impl Identity {
    /// The founder of a new cluster.
    pub(crate) fn founder() -> Identity {
        Identity { id: FOUNDER, cluster: Some(random().max(1)), removed: false }
    }

    /// A member that waits until it is added to a cluster.
    pub(crate) fn joining() -> Identity {
        // The upper half tells members apart in `raft::term`; the founder's is 0.
        Identity { id: random() | (1 << 63), cluster: None, removed: false }
    }

    /// Reads the identity of a directory, if it has one.
    pub(crate) fn read(dir: &Path) -> Result<Option<Identity>, StoreError> {
        let path = dir.join(NAME);
        match read_text(&path) {
            Ok(text) => match Identity::parse(&text) {
                Ok(identity) => Ok(Some(identity)),
                Err(Some(found)) => Err(StoreError::NewerFormat { path, found, supported: VERSION }),
                Err(None) => {
                    let what = "not the number of a member".into();
                    Err(StoreError::Corrupt { path, offset: 0, what })
                }
            },
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(e) => Err(io_error("read", &path, &e)),
        }
    }

    /// The error for a member of several without an identity. With a new one, it would be the founder of another cluster.
    pub(crate) fn missing(dir: &Path) -> StoreError {
        StoreError::Corrupt { path: dir.join(NAME), offset: 0, what: "it is missing".into() }
    }

    /// Replaces the identity of a directory, durably.
    pub(crate) fn write(&self, dir: &Path) -> Result<(), StoreError> {
        replace_file(&dir.join(NAME), self.text().as_bytes())
    }

    fn text(&self) -> String {
        let Identity { id, cluster, removed } = self;
        let removed = if *removed { "removed\n" } else { "" };
        format!("skep-member {VERSION}\n{id:016x}\n{:016x}\n{removed}", cluster.unwrap_or_default())
    }

    /// `Err(Some(version))` if the text is of a newer version.
    fn parse(text: &str) -> Result<Identity, Option<u32>> {
        let mut lines = text.lines();
        let version = lines.next().and_then(|line| line.strip_prefix("skep-member ")?.parse::<u32>().ok());
        match version {
            Some(VERSION) => {}
            Some(newer) if newer > VERSION => return Err(Some(newer)),
            _ => return Err(None),
        }
        let mut number = || -> Result<u64, Option<u32>> {
            let line = lines.next().filter(|line| line.len() == 16).unwrap_or_default();
            u64::from_str_radix(line, 16).map_err(|_| None)
        };
        let (id, cluster) = (number()?, number()?);
        let removed = match lines.next() {
            None => false,
            Some("removed") => true,
            Some(_) => return Err(None),
        };
        Ok(Identity { id, cluster: (cluster > 0).then_some(cluster), removed })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::testing::TempDir;

    #[test]
    fn an_identity_is_read_as_it_was_written() {
        let dir = TempDir::new("identity");
        assert_eq!(Identity::read(dir.path()).unwrap(), None);
        let gone = Identity { removed: true, ..Identity::founder() };
        for identity in [Identity::founder(), Identity::joining(), gone] {
            identity.write(dir.path()).unwrap();
            assert_eq!(Identity::read(dir.path()).unwrap(), Some(identity));
        }
        let (a, b) = (Identity::joining(), Identity::joining());
        assert!(a.id != b.id && a.id != FOUNDER && b.id != FOUNDER);
    }

    #[test]
    fn damaged_and_newer_identities_are_errors() {
        let dir = TempDir::new("identity-damaged");
        let path = dir.path().join(NAME);
        let read = |text: &str| {
            fs::write(&path, text).unwrap();
            Identity::read(dir.path())
        };
        assert!(matches!(
            read("skep-member 2\nanything"),
            Err(StoreError::NewerFormat { found: 2, supported: 1, .. })
        ));
        let good = Identity::founder().text();
        for text in ["", "skep-member 1\n", &good[..good.len() - 3], &format!("{good}more\n"), "\u{fffd}"] {
            assert!(matches!(read(text), Err(StoreError::Corrupt { .. })), "{text:?}");
        }
    }
}
