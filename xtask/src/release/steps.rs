//! What a step of a release consists of.

use anyhow::Result;

use super::Release;

/// A step.
#[derive(Clone, Copy)]
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) about: &'static str,
    pub(super) kind: Kind,
    /// The flags of `cargo xtask release` that it needs.
    pub(super) flags: &'static [&'static str],
    /// The earlier steps whose output it uses.
    pub(super) after: &'static [&'static str],
    /// Without a lane, the step has the host to itself.
    pub(super) lane: Option<Lane>,
    pub(super) action: Action,
}

/// When a step has to run, and where its result is kept. The failure of any kind blocks a release.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// It makes files of the release, and may be tried again after a failure.
    Build,
    /// A blocking check that each machine repeats, because it reads that machine's files.
    Local,
    /// A release needs a pass on its commit, or one that the author has kept.
    Blocking,
    /// `--stalest` runs it unless it has passed on the present commit.
    Periodic,
    /// `--stalest` runs it once for a version.
    Figures,
}

impl Kind {
    pub(super) fn is_blocking(self) -> bool {
        !matches!(self, Kind::Periodic | Kind::Figures)
    }

    /// Whether the result is kept beside the files. The others are in the repository, so that another machine can continue.
    pub(super) fn is_local(self) -> bool {
        matches!(self, Kind::Build | Kind::Local)
    }
}

/// One step of each lane runs at a time, so at most five emulated machines share the host.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// Steps with three machines.
    Large,
    /// Steps with one machine or two.
    Small,
}

/// What a step does.
#[derive(Clone, Copy)]
pub(super) enum Action {
    Call(fn(&Release<'_>) -> Result<()>),
    /// A script of sh, whose output is logged. It has the program `xtask`, `$target`, and a variable for each flag with a path.
    Shell(&'static str),
}

pub(super) const fn step(kind: Kind, name: &'static str, about: &'static str, action: Action) -> Step {
    Step { name, about, kind, flags: &[], after: &[], lane: None, action }
}

impl Step {
    pub(super) const fn with(self, flags: &'static [&'static str]) -> Self {
        Step { flags, ..self }
    }

    pub(super) const fn after(self, after: &'static [&'static str]) -> Self {
        Step { after, ..self }
    }

    pub(super) const fn in_lane(self, lane: Lane) -> Self {
        Step { lane: Some(lane), ..self }
    }
}
