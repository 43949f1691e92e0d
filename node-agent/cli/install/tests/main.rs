//! The integration tests of `skep`. They are one program, which is linked once.

mod machines;
mod preinst;
mod reference;
mod sequences;
mod without_package;
