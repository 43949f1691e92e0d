//! A node's part in the move of a volume; [`skep_object::local_moves`] has the whole.
//!
//! Pods can mount only a directory with the volume's name. During a move, both nodes keep their copy under a hidden one, which has the
//! move's ID and ends in `leaving` on the source, and in `arriving` or, once all is on the disk, `complete` on the target. No step
//! removes or replaces a directory that has the volume's name.

use super::directory::Directory;
use super::ledger::Ledger;
use super::pieces::{Packer, Unpacker};
use super::quota;
use parking_lot::Mutex;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::{Value, json};
use skep_object::local_moves::{Needs, Step};
use skep_object::local_volumes::{Terms, is_volume_name};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Error};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Size of a piece in bytes.
pub const PIECE: usize = 4 << 20;
const LOST: &str = "the copy was interrupted on this node";

/// What a move has in memory.
#[derive(Default)]
enum Session {
    #[default]
    Idle,
    Reading(Packer),
    Writing(Unpacker, Terms),
    /// A late request of another command must not begin it again.
    Ended,
}

/// The moves of a node's volumes.
#[derive(Default)]
pub struct Transfers(Mutex<HashMap<String, Arc<Mutex<Session>>>>);

/// One move of a volume.
pub struct Transfer<'a> {
    ledger: &'a Ledger,
    directory: &'a Directory,
    volume: &'a str,
    id: &'a str,
    session: Arc<Mutex<Session>>,
}

impl Transfers {
    /// The move with this ID.
    pub fn of<'a>(&self, ledger: &'a Ledger, volume: &'a str, id: &'a str) -> io::Result<Transfer<'a>> {
        if !is_volume_name(volume) || id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(Error::other("these are not the names of a local volume and of a move"));
        }
        let directory = ledger.directory().map_err(Error::other)?;
        // Without the disk, a missing copy would look like a removed one.
        directory.check()?;
        let session = self.0.lock().entry(format!("{volume}.{id}")).or_default().clone();
        Ok(Transfer { ledger, directory, volume, id, session })
    }
}

impl Transfer<'_> {
    /// Adds a piece to the target's copy. Blocks.
    pub fn write(&self, piece: &[u8]) -> io::Result<()> {
        let mut session = self.session.lock();
        let Session::Writing(unpacker, _) = &mut *session else { return Err(Error::other(LOST)) };
        self.ledger.note_use(self.volume);
        unpacker.write(piece).inspect_err(|_| *session = Session::Idle)
    }

    /// Carries out a step, and returns its answer. `is_used` says whether a pod has the volume. Blocks.
    pub fn carry_out(&self, step: &Step, is_used: impl Fn() -> bool) -> io::Result<Vec<u8>> {
        let mut session = self.session.lock();
        if matches!(*session, Session::Ended) && !matches!(step, Step::Reopen | Step::Discard) {
            return Err(Error::other("this move has ended"));
        }
        let (named, [leaving, arriving, complete]) = (self.named(), self.all_hidden());
        let answer = match step {
            Step::Measure => json!(self.measure()?),
            Step::Check(needs) => self.admit(needs, None).map(|()| Value::Null)?,
            Step::Receive(_) if complete.try_exists()? => self.sync().map(|()| true.into())?,
            Step::Receive(needs) => {
                *session = Session::Idle;
                quota::remove(&arriving, self.volume)?;
                self.admit(needs, Some(&arriving))?;
                *session = Session::Writing(Unpacker::new(&arriving)?, needs.terms.clone());
                false.into()
            }
            Step::Seal if is_used() => false.into(),
            // A pod counts as a user before it mounts the volume, so one that has come meanwhile is noticed.
            Step::Seal => self.rename(&named, &leaving).map(|()| (!is_used()).into())?,
            Step::Read(number) => {
                if *number == 0 && !is_used() {
                    let series = jiff::Timestamp::now().as_nanosecond() as u64;
                    *session = Session::Reading(Packer::new(&leaving, series)?);
                }
                let Session::Reading(packer) = &mut *session else { return Err(Error::other(LOST)) };
                return packer.read(*number, PIECE).inspect_err(|_| *session = Session::Idle);
            }
            Step::Complete => {
                if let Session::Writing(unpacker, terms) = std::mem::take(&mut *session) {
                    // Only now, since a volume may be above its size, or need more space on this file system.
                    quota::limit(&arriving, self.volume, super::book::limit(&terms))?;
                    unpacker.finish()?;
                } else if !complete.try_exists()? {
                    return Err(Error::other(LOST));
                }
                self.rename(&arriving, &complete).map(|()| Value::Null)?
            }
            Step::Activate => self.rename(&complete, &named).map(|()| Value::Null)?,
            Step::Reopen => {
                *session = Session::Ended;
                self.rename(&leaving, &named).map(|()| Value::Null)?
            }
            Step::Discard => {
                *session = Session::Ended;
                // What a loss of power leaves of them must not pass for a whole copy.
                for whole in [leaving, complete].iter().filter(|whole| whole.exists()) {
                    quota::remove(&arriving, self.volume)?;
                    self.rename(whole, &arriving)?;
                }
                quota::remove(&arriving, self.volume)?;
                self.sync().map(|()| Value::Null)?
            }
        };
        self.ledger.note_use(self.volume);
        self.ledger.survey();
        Ok(answer.to_string().into_bytes())
    }

    fn named(&self) -> PathBuf {
        self.directory.path().join(self.volume)
    }

    fn all_hidden(&self) -> [PathBuf; 3] {
        ["leaving", "arriving", "complete"]
            .map(|stage| self.directory.path().join(format!(".{}.{}.{stage}", self.volume, self.id)))
    }

    fn measure(&self) -> io::Result<Needs> {
        if !self.named().try_exists()? {
            return Err(Error::other(format!(
                "{} is missing: restore it from a backup",
                self.named().display()
            )));
        }
        self.ledger.measure(self.volume);
        let filling = self.ledger.filling(self.volume);
        let filling = filling
            .ok_or_else(|| Error::other("the volume's size is not known here yet: try again in a minute"))?;
        Ok(Needs { terms: filling.terms, used: filling.used.bytes })
    }

    /// Fails unless the volume can come to this node. With `arriving`, reserves its space and creates that directory.
    fn admit(&self, Needs { terms, used }: &Needs, arriving: Option<&Path>) -> io::Result<()> {
        if self.named().symlink_metadata().is_ok() {
            let path = self.named().display().to_string();
            return Err(Error::other(format!(
                "{path} exists already, and pods would use it: move it away, or delete it"
            )));
        }
        let needed = Terms {
            size: (*used).max(if terms.is_promised { terms.size } else { 0 }),
            is_promised: true,
            ..terms.clone()
        };
        self.ledger.admit(self.volume, &needed, arriving.map(|path| (terms, path))).map_err(Error::other)
    }

    /// Renames a copy, unless that was done before. Never replaces one.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        if from.try_exists()? || !to.try_exists()? {
            renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE).map_err(|error| {
                Error::other(format!("cannot rename {} to {}: {error}", from.display(), to.display()))
            })?;
        }
        self.sync()
    }

    fn sync(&self) -> io::Result<()> {
        File::open(self.directory.path())?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::plan::Work;
    use nix::mount::{MsFlags, mount};
    use skep_testing::mounts::isolated;
    use std::fs;

    const VOLUME: &str = "pvc-1";

    /// An agent.
    struct Node(Ledger, Transfers, PathBuf);

    impl Node {
        fn start(dir: &Path) -> Self {
            fs::create_dir_all(dir).unwrap();
            let ledger = Ledger::open(Some(dir.join("volumes")), dir, Box::new(|_| 0));
            ledger.survey();
            Self(ledger, Transfers::default(), dir.to_owned())
        }

        fn step(&self, id: &str, step: Step) -> io::Result<Vec<u8>> {
            self.1.of(&self.0, VOLUME, id)?.carry_out(&step, || false)
        }

        fn data(&self) -> Option<String> {
            fs::read_to_string(self.2.join("volumes/pvc-1/file")).ok()
        }
    }

    /// The source with a volume of 50 MiB, the target, and what the volume needs.
    fn nodes(dir: &Path) -> ([Node; 2], Needs) {
        let nodes = ["source", "target"].map(|name| Node::start(&dir.join(name)));
        let terms = Terms { size: 50 << 20, is_limited: true, is_promised: true, ..Terms::default() };
        nodes[0].0.carry_out(VOLUME, &Work::Create(terms)).unwrap();
        fs::write(dir.join("source/volumes/pvc-1/file"), "data").unwrap();
        let needs = serde_json::from_slice(&nodes[0].step("a", Step::Measure).unwrap()).unwrap();
        (nodes, needs)
    }

    /// The command's steps up to the complete copy. `before` is called before each.
    fn copy(
        nodes: &mut [Node; 2],
        id: &str,
        needs: &Needs,
        mut before: impl FnMut(&mut [Node; 2]),
    ) -> io::Result<()> {
        if nodes[1].step(id, Step::Receive(needs.clone()))? == b"true" {
            return Ok(());
        }
        before(nodes);
        nodes[0].step(id, Step::Seal)?;
        before(nodes);
        let piece = nodes[0].step(id, Step::Read(0))?;
        before(nodes);
        nodes[1].1.of(&nodes[1].0, VOLUME, id)?.write(&piece)?;
        before(nodes);
        assert!(nodes[0].step(id, Step::Read(1))?.is_empty());
        nodes[1].step(id, Step::Complete)?;
        before(nodes);
        Ok(())
    }

    #[test]
    fn a_move_can_be_finished_or_called_off_after_a_restart_at_any_step() {
        isolated(|dir| {
            for case in 0..20 {
                let (restarted, is_called_off, mut steps) = (case % 2, case / 2 % 2 == 1, 0..);
                let (mut nodes, needs) = nodes(&dir.join(case.to_string()));
                let _ = copy(&mut nodes, "a", &needs, |nodes| {
                    if steps.next() == Some(case / 4) {
                        nodes[restarted] = Node::start(&nodes[restarted].2);
                    }
                    assert_eq!(nodes[1].data(), None, "{case}: pods cannot use the copy yet");
                });
                if !is_called_off {
                    copy(&mut nodes, "a", &needs, |_| ()).unwrap();
                }
                let [source, target] = &nodes;
                let (kept, step, other) = if is_called_off {
                    (source, Step::Reopen, target)
                } else {
                    (target, Step::Activate, source)
                };
                for _ in 0..2 {
                    kept.step("a", step.clone()).unwrap();
                    other.step("a", Step::Discard).unwrap();
                }
                assert_eq!(kept.data().as_deref(), Some("data"), "{case}");
                assert_eq!(fs::read_dir(other.2.join("volumes")).unwrap().count(), 0, "{case}");
                assert!(!other.0.has(VOLUME), "{case}: its space is free again");
                let measured = Node::start(&kept.2).step("b", Step::Measure).unwrap();
                assert_eq!(serde_json::from_slice::<Needs>(&measured).unwrap(), needs, "{case}");
            }
        });
    }

    #[test]
    fn a_copy_of_a_move_that_was_called_off_is_never_used() {
        isolated(|dir| {
            let (mut nodes, needs) = nodes(dir);
            copy(&mut nodes, "a", &needs, |_| ()).unwrap();
            nodes[0].step("a", Step::Reopen).unwrap();
            assert!(nodes[0].step("a", Step::Seal).is_err(), "a late request");
            fs::write(dir.join("source/volumes/pvc-1/file"), "newer").unwrap();
            assert!(nodes[1].step("b", Step::Activate).is_err());
            copy(&mut nodes, "b", &needs, |_| ()).unwrap();
            nodes[1].step("b", Step::Activate).unwrap();
            assert!(nodes[1].step("a", Step::Activate).is_err());
            nodes[1].step("b", Step::Discard).unwrap();
            assert_eq!(nodes[1].data().as_deref(), Some("newer"));
        });
    }

    #[test]
    fn a_volume_is_not_read_while_a_pod_has_it() {
        isolated(|dir| {
            let ([source, _], _) = nodes(dir);
            let transfer = source.1.of(&source.0, VOLUME, "a").unwrap();
            assert_eq!(transfer.carry_out(&Step::Seal, || true).unwrap(), b"false");
            assert!(source.data().is_some() && source.step("a", Step::Read(0)).is_err());
            // The pod has mounted it just before the new name.
            assert_eq!(transfer.carry_out(&Step::Seal, || source.data().is_none()).unwrap(), b"false");
            assert!(transfer.carry_out(&Step::Read(0), || true).is_err());
            assert!(
                source.1.of(&source.0, "..", "a").is_err() && source.1.of(&source.0, VOLUME, "/..").is_err()
            );
        });
    }

    #[test]
    fn an_arriving_volume_needs_room_and_keeps_it() {
        isolated(|dir| {
            mount(None::<&str>, dir, None::<&str>, MsFlags::MS_REMOUNT, Some("size=100m")).unwrap();
            let ([_, target], needs) = nodes(dir);
            let unpromised =
                Needs { terms: Terms { is_promised: false, ..needs.terms.clone() }, used: 95 << 20 };
            assert!(target.step("a", Step::Check(unpromised)).is_err());
            target.step("a", Step::Receive(needs.clone())).unwrap();
            let other = || Node::start(&target.2).0.carry_out("pvc-2", &Work::Create(needs.terms.clone()));
            assert!(other().is_err());
            target.step("a", Step::Discard).unwrap();
            other().unwrap();
        });
    }
}
