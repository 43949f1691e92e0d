//! Encoding and decoding of log segments, without I/O.
//!
//! ```text
//! segment := header(64) frame*                       followed by zeros, or by data of an earlier use if `zeroed` is 0
//! header  := "SKEPLOG\0" version:u32 codec:u32 sequence:u64 first_frame:u64 prev:log-position(24) zeroed:u32 crc:u32
//! frame   := magic:u32 body_len:u32 frame:u64 crc:u32 head_crc:u32 body pad   starts at a multiple of 8
//! body    := record*
//! record  := len:u32 crc:u32 kind:u8 payload         len counts kind and payload
//! ```
//! A frame is one synced write. Frame numbers increase by one across all segments and are never reused, and a frame's checksum covers
//! its segment's sequence number, so data of an earlier use of the file is never mistaken for a frame. Earlier releases reused files
//! without clearing them, and left `zeroed` and `head_crc` 0.

use std::ops::Range;

use crate::{
    cipher::CipherError,
    codec::{self, Malformed, Reader, ValueCodec, Values},
    raft::{Entry, Vote},
    types::LogId,
};

/// Version of the segment format.
pub(super) const VERSION: u32 = 1;
/// Length of a segment's header.
pub(super) const HEADER: usize = 64;
/// Length of a frame's header.
pub(super) const FRAME_HEADER: usize = 24;

const MAGIC: &[u8; 8] = b"SKEPLOG\0";
const FRAME_MAGIC: u32 = 0x4d52_464b;
/// Means "no entry before this segment".
const NO_INDEX: u64 = u64::MAX;
/// A disk writes this many bytes completely or not at all.
const SECTOR: usize = 512;

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    pub(super) codec: ValueCodec,
    pub(super) sequence: u64,
    /// Number of the segment's first frame.
    pub(super) first_frame: u64,
    /// The last entry before the segment.
    pub(super) prev: Option<LogId>,
    /// Whether the file held only zeros when the segment was started, so that an interrupted write can be told from damage.
    pub(super) zeroed: bool,
}

/// Why a header is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BadHeader {
    Damaged(&'static str),
    Newer(u32),
}

impl Header {
    pub(super) fn encode(&self) -> [u8; HEADER] {
        let mut out = Vec::with_capacity(HEADER);
        out.extend_from_slice(MAGIC);
        codec::put_u32(&mut out, VERSION);
        codec::put_u32(&mut out, self.codec.id());
        codec::put_u64(&mut out, self.sequence);
        codec::put_u64(&mut out, self.first_frame);
        match &self.prev {
            Some(id) => codec::put_log_id(&mut out, id),
            None => [0, 0, NO_INDEX].iter().for_each(|n| codec::put_u64(&mut out, *n)),
        }
        codec::put_u32(&mut out, self.zeroed.into());
        let mut header = [0; HEADER];
        header[..out.len()].copy_from_slice(&out);
        let crc = crc32fast::hash(&header[..HEADER - 4]);
        header[HEADER - 4..].copy_from_slice(&crc.to_le_bytes());
        header
    }

    pub(super) fn decode(data: &[u8]) -> Result<Header, BadHeader> {
        let data = data.get(..HEADER).ok_or(BadHeader::Damaged("shorter than its header"))?;
        let read = || -> Result<_, Malformed> {
            let mut r = Reader(data);
            let magic = r.take(8)?;
            let (version, codec, sequence, first_frame) = (r.u32()?, r.u32()?, r.u64()?, r.u64()?);
            let prev = codec::log_id(&mut r)?;
            let zeroed = r.u32()? == 1;
            Ok((magic, version, codec, sequence, first_frame, prev, zeroed, r.u32()?))
        };
        let (magic, version, codec, sequence, first_frame, prev, zeroed, crc) =
            read().map_err(|_| BadHeader::Damaged("shorter than its header"))?;
        if magic != MAGIC {
            return Err(BadHeader::Damaged("not a log segment"));
        }
        // Newer versions may use another checksum, so the version is checked first.
        if version > VERSION {
            return Err(BadHeader::Newer(version));
        }
        if crc != crc32fast::hash(&data[..HEADER - 4]) {
            return Err(BadHeader::Damaged("header checksum"));
        }
        let codec = ValueCodec::from_id(codec).ok_or(BadHeader::Damaged("unknown value codec"))?;
        let prev = (prev.index != NO_INDEX).then_some(prev);
        Ok(Header { codec, sequence, first_frame, prev, zeroed })
    }
}

fn frame_crc(sequence: u64, frame: u64, body: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&sequence.to_le_bytes());
    crc.update(&frame.to_le_bytes());
    crc.update(&(body.len() as u32).to_le_bytes());
    crc.update(body);
    crc.finalize()
}

/// A new frame buffer with space for the header.
pub(super) fn begin_frame() -> Vec<u8> {
    vec![0; FRAME_HEADER]
}

/// Completes a frame: fills in the header and pads to the next multiple of 8.
pub(super) fn end_frame(buffer: &mut Vec<u8>, sequence: u64, frame: u64) {
    let crc = frame_crc(sequence, frame, &buffer[FRAME_HEADER..]);
    let len = (buffer.len() - FRAME_HEADER) as u32;
    buffer[0..4].copy_from_slice(&FRAME_MAGIC.to_le_bytes());
    buffer[4..8].copy_from_slice(&len.to_le_bytes());
    buffer[8..16].copy_from_slice(&frame.to_le_bytes());
    buffer[16..20].copy_from_slice(&crc.to_le_bytes());
    let head = crc32fast::hash(&buffer[..20]);
    buffer[20..24].copy_from_slice(&head.to_le_bytes());
    buffer.resize(buffer.len().next_multiple_of(8), 0);
}

/// The number and body of the frame at `at`, if it is valid and `accepts` returns true for its number.
fn frame_at(
    data: &[u8],
    at: usize,
    sequence: u64,
    accepts: impl Fn(u64) -> bool,
) -> Option<(u64, Range<usize>)> {
    let mut r = Reader(data.get(at..)?);
    if r.u32().ok()? != FRAME_MAGIC {
        return None;
    }
    let (len, frame, crc) = (r.u32().ok()? as usize, r.u64().ok()?, r.u32().ok()?);
    if !accepts(frame) {
        return None;
    }
    let start = at + FRAME_HEADER;
    let body = data.get(start..start.checked_add(len)?)?;
    (frame_crc(sequence, frame, body) == crc).then_some((frame, start..start + len))
}

/// Result of [`scan`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Scan {
    /// Bodies of the frames, in order.
    pub(super) bodies: Vec<Range<usize>>,
    /// Offset of the next frame.
    pub(super) end: usize,
    /// Whether there is an incomplete frame at `end`.
    pub(super) torn: bool,
}

/// Whether all bytes are zero. Compares large pieces, since segments have megabytes.
pub(super) fn is_zero(data: &[u8]) -> bool {
    const ZEROS: &[u8] = &[0; 4096];
    data.chunks(ZEROS.len()).all(|piece| *piece == ZEROS[..piece.len()])
}

/// Whether the part of a sector that is in `range` holds only zeros, for any of the sectors.
fn has_empty_sector(data: &[u8], range: Range<usize>) -> bool {
    let mut at = range.start;
    while at < range.end {
        let end = (at + 1).next_multiple_of(SECTOR).min(range.end);
        if is_zero(&data[at..end]) {
            return true;
        }
        at = end;
    }
    false
}

/// Whether the write of the invalid frame at `at` was interrupted: then at least one of its sectors still holds the zeros from before.
/// Otherwise the frame was written completely, and damaged later.
fn was_interrupted(data: &[u8], at: usize) -> bool {
    let Some(head) = data.get(at..at + FRAME_HEADER) else { return false };
    if has_empty_sector(data, at..at + FRAME_HEADER) {
        return true;
    }
    // Earlier releases left this word 0, so that their headers cannot be verified.
    if head[20..] == [0_u8; 4] {
        return true;
    }
    if head[20..] != crc32fast::hash(&head[..20]).to_le_bytes() {
        return false;
    }
    let len = u32::from_le_bytes([head[4], head[5], head[6], head[7]]) as usize;
    let end = at.saturating_add(FRAME_HEADER).saturating_add(len).min(data.len());
    has_empty_sector(data, at..end)
}

/// Whether a file holds any frame of this segment.
pub(super) fn has_frames(data: &[u8], sequence: u64) -> bool {
    candidates(data, HEADER).any(|at| frame_at(data, at, sequence, |_| true).is_some())
}

/// The offsets from `start` on at which a frame may begin. The rest of a segment usually has only zeros, which are quicker to compare.
fn candidates(data: &[u8], start: usize) -> impl Iterator<Item = usize> {
    let end = if is_zero(data.get(start..).unwrap_or_default()) { start } else { data.len() };
    (start..end).step_by(8)
}

/// Reads the frames of a segment. An invalid frame ends the log if its write was interrupted. Each frame is written only after its
/// predecessor is on disk, so a crash interrupts only the last one. Otherwise returns the offset of the damage as an error.
pub(super) fn scan(data: &[u8], header: &Header) -> Result<Scan, usize> {
    let mut bodies = Vec::new();
    let mut at = HEADER;
    let mut frame = header.first_frame;
    // An earlier release that wrote to this segment may have left parts of interrupted frames.
    let mut zeroed = header.zeroed;
    while let Some((_, body)) = frame_at(data, at, header.sequence, |n| n == frame) {
        zeroed &= data[body.start - 4..body.start] != [0_u8; 4];
        at = body.end.next_multiple_of(8);
        bodies.push(body);
        frame += 1;
    }
    let later = |offset: &usize| frame_at(data, *offset, header.sequence, |n| n > frame).is_some();
    if candidates(data, at + 8).any(|offset| later(&offset)) {
        return Err(at);
    }
    let torn = if zeroed {
        !is_zero(data.get(at..).unwrap_or_default())
    } else {
        // What the file held before cannot be told from a damaged frame.
        data.get(at..at + 16)
            .is_some_and(|head| head[..4] == FRAME_MAGIC.to_le_bytes() && head[8..16] == frame.to_le_bytes())
    };
    if zeroed && torn && !was_interrupted(data, at) {
        return Err(at);
    }
    Ok(Scan { bodies, end: at.min(data.len()), torn })
}

/// One record of the log.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Record {
    Entry(Box<Entry>),
    Vote(Vote),
    /// Entries up to this one are committed.
    Committed(LogId),
    /// Entries from this index on are discarded.
    Truncate(u64),
    /// The log starts after this entry.
    Purge(LogId),
}

const ENTRY: u8 = 1;
const VOTE: u8 = 2;
const COMMITTED: u8 = 3;
const TRUNCATE: u8 = 4;
const PURGE: u8 = 5;

/// Appends a record with the payload that `fill` writes; returns its offset and length in `out`.
fn put(out: &mut Vec<u8>, kind: u8, fill: impl FnOnce(&mut Vec<u8>)) -> (usize, usize) {
    let start = out.len();
    out.extend_from_slice(&[0; 8]);
    out.push(kind);
    fill(out);
    let len = (out.len() - start - 8) as u32;
    let crc = crc32fast::hash(&out[start + 8..]);
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    (start, out.len() - start)
}

/// Appends an entry; returns its offset and length in `out`.
pub(super) fn put_entry(
    out: &mut Vec<u8>,
    entry: &Entry,
    values: &Values,
) -> Result<(usize, usize), CipherError> {
    let mut outcome = Ok(());
    let place = put(out, ENTRY, |out| outcome = codec::put_entry(out, entry, values));
    outcome.map(|()| place)
}

pub(super) fn put_vote(out: &mut Vec<u8>, vote: &Vote) {
    put(out, VOTE, |out| codec::put_vote(out, vote));
}

pub(super) fn put_committed(out: &mut Vec<u8>, id: &LogId) {
    put(out, COMMITTED, |out| codec::put_log_id(out, id));
}

pub(super) fn put_truncate(out: &mut Vec<u8>, since: u64) {
    put(out, TRUNCATE, |out| codec::put_u64(out, since));
}

pub(super) fn put_purge(out: &mut Vec<u8>, upto: &LogId) {
    put(out, PURGE, |out| codec::put_log_id(out, upto));
}

/// Decodes the record at the start of `data`; returns it and its total length.
pub(super) fn record(data: &[u8], values: &Values) -> Result<(Record, usize), Malformed> {
    let mut r = Reader(data);
    let (len, crc) = (r.u32()? as usize, r.u32()?);
    let content = r.take(len)?;
    if crc32fast::hash(content) != crc {
        return Err(Malformed("record checksum"));
    }
    let mut r = Reader(content);
    let record = match r.u8()? {
        ENTRY => Record::Entry(Box::new(codec::entry(&content[1..], values)?)),
        VOTE => Record::Vote(codec::vote(&mut r)?),
        COMMITTED => Record::Committed(codec::log_id(&mut r)?),
        TRUNCATE => Record::Truncate(r.u64()?),
        PURGE => Record::Purge(codec::log_id(&mut r)?),
        _ => return Err(Malformed("record kind")),
    };
    Ok((record, 8 + len))
}
