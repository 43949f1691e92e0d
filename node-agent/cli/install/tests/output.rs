//! What `skep` prints.

use std::process::Command;

#[test]
fn a_reader_that_has_left_causes_no_error() {
    for arguments in [&["config"][..], &["completion", "bash"], &["version"]] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let output =
            Command::new(env!("CARGO_BIN_EXE_skep")).args(arguments).stdout(writer).output().unwrap();
        assert!(output.status.success() && output.stderr.is_empty(), "{arguments:?}: {output:?}");
    }
}
