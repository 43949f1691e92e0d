//! The integration tests of the DNS server. They are one program, which is linked once.

mod common;

mod domains;
mod failures;
mod reference;
mod restart;
mod server;
mod sharing;
