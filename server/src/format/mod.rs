//! Texts, times and sizes as people and programs read and write them.

pub(crate) mod escape;
pub(crate) mod json;
pub(crate) mod size;
pub(crate) mod text;
pub(crate) mod time;
