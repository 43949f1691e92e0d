//! The integration tests of `skep`. They are one program, which is linked once.

mod machines;
mod output;
mod preinst;
mod reference;
mod sequences;
mod without_package;
