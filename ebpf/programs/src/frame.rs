//! Reading packets from a socket buffer (tc) or from a driver's frame (XDP).

use aya_ebpf::helpers::bpf_skb_load_bytes;
use aya_ebpf::programs::{TcContext, XdpContext};
use skep_abi::packet::length;

/// A packet that can be read.
pub(crate) trait Frame {
    /// The addresses of the first byte of its linear part, and of the byte after the last one.
    fn bounds(&self) -> (usize, usize);

    /// Its protocol as `__sk_buff.protocol` has it: the EtherType, in network byte order.
    fn ethertype(&self) -> u32;

    /// The number of bytes that the length field of its IP header (network byte order) stands for.
    #[inline(always)]
    fn length(&self, field: u16) -> u32 {
        u32::from(u16::from_be(field))
    }

    /// Bytes of the packet; an error if it is too short.
    fn load<T: Copy>(&self, offset: usize) -> Result<T, i64>;

    /// Copies bytes of the packet to their destination without a copy on the stack.
    fn load_into<T: Copy>(&self, offset: u32, to: &mut T) -> bool;
}

impl Frame for TcContext {
    #[inline(always)]
    fn bounds(&self) -> (usize, usize) {
        (self.data(), self.data_end())
    }

    #[inline(always)]
    fn ethertype(&self) -> u32 {
        self.skb.protocol()
    }

    /// Only with segmentation offload can a buffer be longer than the field says.
    #[inline(always)]
    fn length(&self, field: u16) -> u32 {
        // SAFETY: the context is valid for the program's run.
        if unsafe { (*self.skb.skb).gso_size } == 0 { u32::from(u16::from_be(field)) } else { length(field) }
    }

    #[inline(always)]
    fn load<T: Copy>(&self, offset: usize) -> Result<T, i64> {
        self.skb.load(offset)
    }

    #[inline(always)]
    fn load_into<T: Copy>(&self, offset: u32, to: &mut T) -> bool {
        // SAFETY: the helper writes `size_of::<T>()` bytes, and every `T` here is plain bytes.
        unsafe {
            bpf_skb_load_bytes(self.skb.skb.cast(), offset, (&raw mut *to).cast(), size_of::<T>() as u32) == 0
        }
    }
}

/// As [`Frame::load`] for a header that is usually at the constant offset `usual`. There it is read without a helper, if it is in the
/// linear part of the buffer. (At variable offsets, such reads cost the verifier too much.)
#[inline(always)]
pub(crate) fn load_header<T: Copy>(ctx: &impl Frame, offset: u32, usual: u32) -> Option<T> {
    match at(ctx, usual as usize) {
        // SAFETY: the bytes are in the frame, and every `T` here is plain bytes.
        Some(bytes) if offset == usual => Some(unsafe { bytes.read() }.0),
        _ => ctx.load(offset as usize).ok(),
    }
}

/// Headers are aligned to two bytes only.
#[repr(C, packed(2))]
struct Aligned2<T>(T);

/// Largest offset that is read. The verifier needs a limit.
const MAX_OFFSET: usize = 255;

/// Address of the bytes for a `T`, if the linear part has them.
#[inline(always)]
fn at<T>(ctx: &impl Frame, offset: usize) -> Option<*mut Aligned2<T>> {
    let (data, end) = ctx.bounds();
    let start = data + offset;
    (offset <= MAX_OFFSET && start + size_of::<T>() <= end).then_some(start as *mut Aligned2<T>)
}

/// Writes into a frame; `None` if it is too short.
#[inline(always)]
pub(crate) fn store<T: Copy>(ctx: &XdpContext, offset: u32, value: T) -> Option<()> {
    // SAFETY: the bytes are in the frame, which belongs to the program while it runs.
    unsafe { at(ctx, offset as usize)?.write(Aligned2(value)) };
    Some(())
}

impl Frame for XdpContext {
    #[inline(always)]
    fn bounds(&self) -> (usize, usize) {
        (self.data(), self.data_end())
    }

    #[inline(always)]
    fn ethertype(&self) -> u32 {
        self.load::<u16>(12).unwrap_or(0).into()
    }

    #[inline(always)]
    fn load<T: Copy>(&self, offset: usize) -> Result<T, i64> {
        match at(self, offset) {
            // SAFETY: the bytes are in the frame, and every `T` here is plain bytes.
            Some(bytes) => Ok(unsafe { bytes.read() }.0),
            None => Err(-1),
        }
    }

    #[inline(always)]
    fn load_into<T: Copy>(&self, offset: u32, to: &mut T) -> bool {
        let Ok(value) = self.load(offset as usize) else { return false };
        *to = value;
        true
    }
}
