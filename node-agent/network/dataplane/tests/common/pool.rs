//! Pins that outlive a test, so that the next one need not load the programs: for most tests, the verifier takes longer than everything
//! else.
#![allow(unsafe_code)] // bpf(2)

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use aya::maps::{Map, MapData, MapType, RingBuf};
use aya_obj::generated::bpf_cmd;
use nix::fcntl::{Flock, FlockArg};

/// A directory in a BPF file system that one test at a time uses.
pub struct Slot {
    pub dir: PathBuf,
    _lock: Flock<File>,
}

impl Slot {
    /// A free directory below `SKEP_BPF_POOL`; `None` if that is not set, or all are in use.
    pub fn take() -> Option<Self> {
        let pool = PathBuf::from(std::env::var_os("SKEP_BPF_POOL")?);
        let lock = |number: u32| {
            let dir = pool.join(number.to_string());
            fs::create_dir_all(&dir).unwrap();
            let lock = Flock::lock(File::open(&dir).unwrap(), FlockArg::LockExclusiveNonblock).ok()?;
            Some(Self { dir, _lock: lock })
        };
        (0..64).find_map(lock)
    }
}

/// Detaches all programs whose links are in `pins`, and removes the entries of all maps there. Only programs are left, and the record of
/// which object they come from.
pub fn clear(pins: &Path) {
    for link in entries(&pins.join("links")) {
        detach(&link);
    }
    for map in entries(&pins.join("maps")) {
        if !map.ends_with("META") {
            empty(&map);
        }
    }
}

/// The files of a directory; none if it does not exist.
fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn bpf<T>(command: bpf_cmd, attributes: &T) -> io::Result<i32> {
    // SAFETY: the attributes are a live prefix of `union bpf_attr` for this command.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command as libc::c_long, attributes, size_of::<T>()) } as i32;
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Removes a pinned link. That alone would detach its program a moment later.
fn detach(at: &Path) {
    let path = CString::new(at.as_os_str().as_bytes()).unwrap();
    // Address of the path, descriptor, flags.
    let link = bpf(bpf_cmd::BPF_OBJ_GET, &[path.as_ptr() as u64, 0]).unwrap();
    // SAFETY: the kernel returned a new descriptor.
    let link = unsafe { OwnedFd::from_raw_fd(link) };
    fs::remove_file(at).unwrap();
    // An error means that the interface or the cgroup is gone.
    let _ = bpf(bpf_cmd::BPF_LINK_DETACH, &[link.as_raw_fd() as u32]);
}

/// Removes all entries of a map. Those of an array become zero.
pub fn empty(at: &Path) {
    let map = MapData::from_pin(at).unwrap();
    let info = map.info().unwrap();
    let fd = u64::from(map.fd().as_fd().as_raw_fd() as u32);
    // Descriptor of the map, addresses of the key and of the value or the next key, flags.
    let call = |command, key: u64, value: u64| bpf(command, &[fd, key, value, 0]);
    match info.map_type().unwrap() {
        MapType::RingBuf => {
            let mut records = RingBuf::try_from(Map::RingBuf(map)).unwrap();
            while records.next().is_some() {}
        }
        MapType::Array => {
            let zero = vec![0_u8; info.value_size() as usize];
            for index in 0..info.max_entries() {
                let key = std::ptr::from_ref(&index) as u64;
                call(bpf_cmd::BPF_MAP_UPDATE_ELEM, key, zero.as_ptr() as u64).unwrap();
            }
        }
        _ => {
            let mut keys: Vec<Vec<u8>> = Vec::new();
            loop {
                let mut next = vec![0_u8; info.key_size() as usize];
                let last = keys.last().map_or(0, |key| key.as_ptr() as u64);
                match call(bpf_cmd::BPF_MAP_GET_NEXT_KEY, last, next.as_mut_ptr() as u64) {
                    Ok(_) => keys.push(next),
                    Err(error) => {
                        assert_eq!(error.raw_os_error(), Some(libc::ENOENT), "{}: {error}", at.display());
                        break;
                    }
                }
            }
            for key in &keys {
                call(bpf_cmd::BPF_MAP_DELETE_ELEM, key.as_ptr() as u64, 0).unwrap();
            }
        }
    }
}
