//! Copies of dropped packets, for captures. A packet that is dropped on its way to a pod reaches no socket there.

/// Maximum number of bytes of a packet that are copied; a power of two.
pub const MAX_BYTES: usize = 2048;

/// Value of `CAPTURES`, whose key is the index of a pod's interface.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Capture {
    /// The end of the capture in nanoseconds of `CLOCK_MONOTONIC`, in case the agent does not remove the entry.
    pub until: u64,
    /// Number of dropped packets for which `EVENTS` had no room.
    pub missed: u64,
}

/// A record in the ring buffer `EVENTS`, which its size tells from an [`crate::Event`].
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DroppedPacket {
    /// When it was dropped, in nanoseconds of `CLOCK_MONOTONIC`.
    pub at: u64,
    /// The pod's interface.
    pub ifindex: u32,
    /// Its length from the IP header on.
    pub len: u32,
    /// A [`crate::DropReason`].
    pub reason: u32,
    /// [`crate::pod::DIR_RX`] or [`crate::pod::DIR_TX`].
    pub direction: u32,
    /// Its beginning. The bytes after its end belong to earlier records.
    pub bytes: [u8; MAX_BYTES],
}

impl DroppedPacket {
    /// The bytes that were copied.
    pub fn copied(&self) -> &[u8] {
        self.bytes.get(..self.len as usize).unwrap_or(&self.bytes)
    }
}
