//! Texts, files, times and sizes as people and programs read and write them.

pub mod escape;
pub mod file;
pub mod json;
pub mod size;
pub mod table;
pub mod text;
pub mod time;

pub use mainstay_backup::plural;
