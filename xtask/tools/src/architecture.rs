//! The processor architectures for which Skep is built.

use std::io::Read;
use std::str::FromStr;

/// An architecture, by its names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Architecture {
    /// In Rust, GCC, RPM and qemu.
    pub name: &'static str,
    /// In Debian and in container images.
    pub debian: &'static str,
    /// `e_machine` in ELF files.
    machine: u8,
}

impl Architecture {
    /// x86-64.
    pub const AMD64: Self = Self { name: "x86_64", debian: "amd64", machine: 62 };
    /// ARM with 64 bits.
    pub const ARM64: Self = Self { name: "aarch64", debian: "arm64", machine: 183 };
    /// That of this machine.
    pub const HOST: Self = if cfg!(target_arch = "aarch64") { Self::ARM64 } else { Self::AMD64 };
    const ALL: [Self; 2] = [Self::AMD64, Self::ARM64];

    /// That of a program, if it is an ELF file.
    #[must_use]
    pub fn of_program(mut program: impl Read) -> Option<Self> {
        let mut header = [0; 20];
        program.read_exact(&mut header).ok()?;
        Self::ALL.into_iter().find(|it| header.starts_with(b"\x7fELF") && header[18..] == [it.machine, 0])
    }

    /// That of the program in a file; [`Self::HOST`] if there is none.
    #[must_use]
    pub fn of_file(file: &std::path::Path) -> Self {
        std::fs::File::open(file).ok().and_then(Self::of_program).unwrap_or(Self::HOST)
    }

    /// Rust's target.
    #[must_use]
    pub fn triple(self) -> String {
        format!("{}-unknown-linux-gnu", self.name)
    }

    /// The name of a program of GCC or binutils, such as `strip`, that handles this architecture.
    #[must_use]
    pub fn tool(self, tool: &str) -> String {
        if self == Self::HOST { tool.to_owned() } else { format!("{}-linux-gnu-{tool}", self.name) }
    }
}

impl FromStr for Architecture {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.strip_prefix("linux/").unwrap_or(text).to_lowercase().replace("x86-64", "x86_64");
        let found = Self::ALL.into_iter().find(|it| [it.name, it.debian, &it.triple()].contains(&&*name));
        found.ok_or("Skep is built for Linux with glibc on two architectures: choose aarch64 or x86_64")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_spellings_are_accepted() {
        for name in ["aarch64", "arm64", "ARM64", "linux/arm64", "aarch64-unknown-linux-gnu"] {
            assert_eq!(name.parse(), Ok(Architecture::ARM64), "{name}");
        }
        assert_eq!("x86-64".parse(), Ok(Architecture::AMD64));
        for name in ["arm", "aarch64-unknown-linux-musl", ""] {
            assert!(name.parse::<Architecture>().is_err(), "{name}");
        }
    }

    #[test]
    fn only_programs_have_an_architecture() {
        let own = std::fs::File::open(std::env::current_exe().unwrap()).unwrap();
        assert_eq!(Architecture::of_program(own), Some(Architecture::HOST));
        assert_eq!(Architecture::of_program(&b"#!/bin/sh\necho one>\0\n"[..]), None);
    }
}
