//! `skep`: sets up, joins and resets the machines of a cluster.

use std::process::ExitCode;

fn main() -> ExitCode {
    skep::cli::main()
}
