//! Pure: reads a database of containerd, which has the format 2 of bbolt. The pages of a bucket form a B+ tree.

use std::collections::{BTreeMap, BTreeSet};

const MAGIC: usize = 0xED0C_DAED;
/// Size of the header of a page, of an element, and of a bucket.
const HEADER: usize = 16;
const BRANCH: usize = 0x01;
const LEAF: usize = 0x02;
const FREE_LIST: usize = 0x10;
/// Limit for nested pages and buckets, far above what containerd writes.
const MAX_DEPTH: usize = 100;

/// Each value, by the names of its buckets and its key.
pub(super) type Values<'a> = BTreeMap<Vec<&'a [u8]>, &'a [u8]>;

/// Whether a file has a format that [`read`] cannot judge.
pub(super) fn is_newer(file: &[u8]) -> bool {
    number(file, HEADER, 4) == Some(MAGIC) && number(file, HEADER + 4, 4) > Some(2)
}

/// The content of a database; none if it is damaged. An empty file is a new database.
pub(super) fn read(file: &[u8]) -> Option<Values<'_>> {
    if file.is_empty() {
        return Some(Values::new());
    }
    // The first two pages describe the last two transactions. One of them may be torn.
    let intact = [0, 4 << 10, 16 << 10, 64 << 10].into_iter().filter_map(|at| transaction(file, at));
    let last = intact.max_by_key(|meta| number(meta, 48, 8))?;
    let mut reader =
        Reader { file, page_size: number(last, 8, 4)?, seen: BTreeSet::new(), values: Values::new() };
    let free = number(last, 32, 8)?;
    if free != usize::MAX && number(reader.page(free)?, 8, 2)? != FREE_LIST {
        return None;
    }
    reader.bucket(last.get(16..)?, &[], 0)?;
    Some(reader.values)
}

fn number(bytes: &[u8], at: usize, size: usize) -> Option<usize> {
    Some(bytes.get(at..at + size)?.iter().rev().fold(0, |sum, byte| (sum << 8) | usize::from(*byte)))
}

/// The description of a transaction, if its checksum (FNV-1a) is right.
fn transaction(file: &[u8], at: usize) -> Option<&[u8]> {
    let (meta, sum) = file.get(at + HEADER..at + HEADER + 64)?.split_at(56);
    let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let is_placed = at == 0 || number(meta, 8, 4) == Some(at);
    (is_placed && meta.iter().fold(0xcbf2_9ce4_8422_2325, add).to_le_bytes() == sum).then_some(meta)
}

struct Reader<'a> {
    file: &'a [u8],
    page_size: usize,
    seen: BTreeSet<usize>,
    values: Values<'a>,
}

impl<'a> Reader<'a> {
    /// A page with its overflow. It begins with its own number, and has only one use.
    fn page(&mut self, id: usize) -> Option<&'a [u8]> {
        let rest = self.file.get(id.checked_mul(self.page_size)?..)?;
        let page = rest.get(..(number(rest, 12, 4)? + 1).checked_mul(self.page_size)?)?;
        (number(page, 0, 8)? == id && self.seen.insert(id)).then_some(page)
    }

    fn bucket(&mut self, value: &'a [u8], path: &[&'a [u8]], depth: usize) -> Option<()> {
        let page = match number(value, 0, 8)? {
            // A small bucket contains its only page.
            0 => value.get(HEADER..)?,
            id => self.page(id)?,
        };
        self.tree(page, path, depth)
    }

    fn tree(&mut self, page: &'a [u8], path: &[&'a [u8]], depth: usize) -> Option<()> {
        let kind = number(page, 8, 2).filter(|kind| matches!(*kind, BRANCH | LEAF) && depth < MAX_DEPTH)?;
        for index in 1..=number(page, 10, 2)? {
            let element = page.get(index * HEADER..)?;
            if kind == BRANCH {
                let child = self.page(number(element, 8, 8)?)?;
                self.tree(child, path, depth + 1)?;
                continue;
            }
            let [flags, offset, key_size, value_size] = [0, 4, 8, 12].map(|at| number(element, at, 4));
            let (key, rest) = element.get(offset?..)?.split_at_checked(key_size?)?;
            let (path, value) = ([path, &[key]].concat(), rest.get(..value_size?)?);
            if flags? & 1 == 1 {
                self.bucket(value, &path, depth + 1)?;
            } else {
                self.values.insert(path, value);
            }
        }
        Some(())
    }
}
