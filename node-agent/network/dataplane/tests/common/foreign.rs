//! A program of another tool on an interface.
#![allow(unsafe_code)] // bpf(2)

use std::io;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

use aya_obj::generated::{BPF_F_BEFORE, bpf_attach_type, bpf_cmd, bpf_prog_type};

/// Calls a command that returns a new descriptor.
fn bpf<T>(command: bpf_cmd, attributes: &T) -> OwnedFd {
    // SAFETY: the attributes are a live prefix of `union bpf_attr` for this command.
    let fd =
        unsafe { libc::syscall(libc::SYS_bpf, command as libc::c_long, attributes, size_of::<T>()) } as i32;
    assert!(fd >= 0, "{command:?}: {}", io::Error::last_os_error());
    // SAFETY: the kernel created the descriptor for this call, and nothing else owns it.
    unsafe { OwnedFd::from_raw_fd(fd) }
}

/// Attaches a program that accepts every packet which arrives on an interface, before all others. It is detached when
/// the result is dropped.
pub fn accept_everything(ifindex: u32) -> OwnedFd {
    #[repr(C)]
    struct Program {
        kind: u32,
        count: u32,
        instructions: u64,
        license: u64,
    }
    /// `r0 = 0` and `exit`: `TCX_PASS`, after which no other program runs.
    static INSTRUCTIONS: [u64; 2] = [0xb7, 0x95];
    let program = Program {
        kind: bpf_prog_type::BPF_PROG_TYPE_SCHED_CLS as u32,
        count: INSTRUCTIONS.len() as u32,
        instructions: INSTRUCTIONS.as_ptr() as u64,
        license: c"GPL".as_ptr() as u64,
    };
    let program = bpf(bpf_cmd::BPF_PROG_LOAD, &program);
    // Program, interface, type, flags.
    let link = [program.as_raw_fd() as u32, ifindex, bpf_attach_type::BPF_TCX_INGRESS as u32, BPF_F_BEFORE];
    bpf(bpf_cmd::BPF_LINK_CREATE, &link)
}
