//! Disk space that is kept for the time when the disk is full.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::PathBuf;

/// A file of zeros. On a full disk, its owner removes it to get the space for the writes that free more.
#[derive(Clone, Debug)]
pub struct Reserve {
    path: PathBuf,
    bytes: u64,
}

impl Reserve {
    /// A reserve of this size in this file. Nothing is written yet.
    pub fn new(path: impl Into<PathBuf>, bytes: u64) -> Reserve {
        Reserve { path: path.into(), bytes }
    }

    /// Whether the file has its full size.
    pub fn is_filled(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|file| file.len() >= self.bytes)
    }

    /// Writes the file unless it is filled. After a failure, it takes no space.
    pub fn fill(&self) -> io::Result<()> {
        if self.is_filled() {
            return Ok(());
        }
        let write = || {
            let mut file = File::create(&self.path)?;
            let mut left = self.bytes;
            while left > 0 {
                let zeros = &[0; 16 << 10][..left.min(16 << 10) as usize];
                file.write_all(zeros)?;
                left -= zeros.len() as u64;
            }
            Ok(())
        };
        write().inspect_err(|_| _ = self.release())
    }

    /// Removes the file; returns whether there was one.
    pub fn release(&self) -> bool {
        fs::remove_file(&self.path).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_reserve_takes_blocks_until_it_is_released_and_a_short_one_is_filled_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("reserve");
        let reserve = Reserve::new(&path, 100_000);
        fs::write(&path, "cut").unwrap();
        assert!(!reserve.is_filled());
        reserve.fill().unwrap();
        let file = fs::metadata(&path).unwrap();
        assert!(reserve.is_filled() && file.len() == 100_000 && file.blocks() > 0);
        assert!(reserve.release() && !reserve.release() && !path.exists());
    }
}
