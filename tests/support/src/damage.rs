//! What a faulty disk or a loss of power can make of a file.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// A kind of damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// The file is gone.
    Missing,
    /// It has no content.
    Empty,
    /// It ends in the middle of its content.
    Cut,
    /// The byte in the middle of its content has changed, so that a text is no longer UTF-8.
    Garbled,
    /// It has only zeros.
    Zeroed,
}

impl Damage {
    /// All kinds.
    pub const ALL: [Damage; 5] = [Self::Missing, Self::Empty, Self::Cut, Self::Garbled, Self::Zeroed];

    /// Damages a file. Zeros at its end do not count as content.
    pub fn apply(self, path: &Path) -> io::Result<()> {
        let mut content = fs::read(path)?;
        let middle = content.iter().rposition(|byte| *byte != 0).unwrap_or(0) / 2;
        match self {
            Damage::Missing => return fs::remove_file(path),
            Damage::Empty => content.clear(),
            Damage::Cut => content.truncate(middle),
            Damage::Garbled => content.get_mut(middle).into_iter().for_each(|byte| *byte ^= 0x80),
            Damage::Zeroed => content.fill(0),
        }
        fs::write(path, content)
    }
}

/// The files below a directory, relative to it and sorted.
pub fn files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for item in fs::read_dir(dir)? {
        let item = item?;
        let name = PathBuf::from(item.file_name());
        if item.file_type()?.is_dir() {
            found.extend(files(&item.path())?.iter().map(|below| name.join(below)));
        } else {
            found.push(name);
        }
    }
    found.sort();
    Ok(found)
}
