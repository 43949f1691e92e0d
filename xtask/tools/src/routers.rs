//! The BGP routers of the crate `skep-routers`, as files of Debian's packages.

use anyhow::Result;

use crate::apt;
use crate::layout::Layout;

/// Unpacks BIRD and FRR with their libraries into `target/tools/routers`, unless they are there.
///
/// # Errors
/// When the packages cannot be downloaded.
pub fn install(layout: &Layout) -> Result<()> {
    let root = layout.tools().join("routers");
    ["bird2", "frr"].iter().try_for_each(|router| apt::unpack_with_libraries(router, &root.join(router)))
}
